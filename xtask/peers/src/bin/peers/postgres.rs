//! Transactions of `pgbench` on a PostgreSQL primary with two standbys.

use std::{
    fs,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use peers::{
    duration, flag,
    servers::{self, NODES, Servers, stdout},
};
use process_cluster::{Latencies, cluster::wait_for};
use serde_json::Value;

/// The id of the user and group `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;
/// The time allowed for `pgbench` to connect, which counts toward its `--time`.
const CONNECT_TIME: Duration = Duration::from_millis(500);
/// The settings that differ from the defaults.
const SETTINGS: &str = "
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 300
# A commit waits for the syncs of the primary and of one standby: a majority.
synchronous_standby_names = 'ANY 1 (*)'
# An index scan locks rows in key order. Other plans deadlock, which costs a second each time.
enable_bitmapscan = off
enable_seqscan = off
";

/// Runs the programs of PostgreSQL in one directory.
struct Postgres {
    dir: PathBuf,
    /// The port of each server. The first is the primary's.
    ports: Vec<u16>,
}

/// Starts three servers, measures the primary, and stops the servers.
pub(crate) async fn measure(dir: &Path) -> Result<Value> {
    let postgres = Postgres { dir: dir.to_owned(), ports: servers::free_ports(NODES)? };
    if rustix::process::geteuid().is_root() {
        chown(dir, Some(NOBODY), Some(NOBODY))?;
    }
    let version = servers::version(program("postgres"))
        .context("PostgreSQL is not on the PATH: install it (Debian: postgresql)")?;

    let keys = flag::<u64>("--keys")?;
    let value = "v".repeat(peers::size()?);
    fs::write(dir.join("script.sql"), script(&flag::<String>("--workload")?, keys, &value)?)?;

    let _servers = postgres.start().await?;
    postgres.sql(&format!(
        "CREATE TABLE kv (k bigint PRIMARY KEY, v text);
         INSERT INTO kv SELECT generate_series(1, {keys}), '{value}';
         ANALYZE kv"
    ))?;
    let mut report = postgres.load()?;
    report["version"] = format!("PostgreSQL {version}").into();
    Ok(report)
}

/// Returns a program from Debian's newest directory for PostgreSQL, or else from the `PATH`.
fn program(name: &str) -> Command {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let paths = versions.map(|version| version.path().join("bin").join(name));
    let mut command = Command::new(paths.filter(|path| path.exists()).max().unwrap_or(name.into()));
    if rustix::process::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Returns the script of `pgbench` that does what this workload of `synod bench` does.
fn script(workload: &str, keys: u64, value: &str) -> Result<String> {
    let update = format!("UPDATE kv SET v = '{value}' WHERE k IN (:a, :b);");
    // `random_zipfian` takes no exponent below 1. The sum of k^-0.99 up to n is within 2 % of
    // 100 * ((n + 0.5)^0.01 - 0.994235), and this is the inverse of that function.
    let range = (keys as f64 + 0.5).powf(0.01) - 0.994_235;
    let zipf = format!("int(pow(0.994235 + {range} * random(0, 999999999) / 1e9, 100))");
    Ok(match workload {
        "txn" => format!("\\set a random(1, {keys})\n\\set b random(1, {keys})\n{update}"),
        "contended" => format!(
            "\\set x {zipf}
             \\set y {zipf}
             \\set a least(:x, :y)
             \\set b greatest(:x, :y)
             BEGIN;
             SELECT v FROM kv WHERE k = :a FOR UPDATE;
             SELECT v FROM kv WHERE k = :b FOR UPDATE;
             {update}
             COMMIT;"
        ),
        _ => bail!("the workloads of PostgreSQL are txn and contended"),
    })
}

impl Postgres {
    /// Returns a command that runs `name` in the directory, as a client of the primary.
    fn command(&self, name: &str) -> Command {
        let mut command = program(name);
        command
            .current_dir(&self.dir)
            .env_clear()
            .envs(std::env::vars().filter(|(name, _)| name == "PATH"));
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "postgres")]);
        command.env("PGPORT", self.ports[0].to_string());
        command
    }

    fn sql(&self, statements: &str) -> Result<String> {
        stdout(self.command("psql").args(["--no-psqlrc", "-At", "--command", statements]))
    }

    /// Starts the servers, and waits until both standbys follow the primary.
    async fn start(&self) -> Result<Servers> {
        let flags = ["--no-sync", "--auth=trust", "--username=postgres", "n0"];
        stdout(self.command("initdb").args(flags))?;
        fs::write(self.dir.join("n0/postgresql.auto.conf"), SETTINGS)?;
        for standby in (1..NODES).map(|number| format!("n{number}")) {
            stdout(self.command("cp").args(["-a", "n0", &standby]))?;
            stdout(self.command("touch").arg(format!("{standby}/standby.signal")))?;
        }
        // Otherwise the kernel writes the new files back during the measurement.
        stdout(self.command("sync").args(["--file-system", "."]))?;

        let mut servers = Servers::default();
        for (number, port) in self.ports.iter().enumerate() {
            let mut server = self.command("postgres");
            server.args(["-D", &format!("n{number}"), "-p", &port.to_string()]);
            server.arg(format!("--primary_conninfo=host=127.0.0.1 port={}", self.ports[0]));
            servers.start(&mut server, &self.dir.join(format!("n{number}.log")))?;
            // A standby that finds no primary tries again only after 5 s.
            let query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
            let poll = async || (self.sql(query).ok()?.trim() == number.to_string()).then_some(());
            wait_for(&format!("server {number} of PostgreSQL"), poll).await?;
        }
        Ok(servers)
    }

    /// Runs `pgbench` and reports the transactions after the warm-up. Fails if one of them does.
    fn load(&self) -> Result<Value> {
        let warmup = duration("--warmup")?;
        let time = duration("--duration")?;
        let mut pgbench = self.command("pgbench");
        pgbench.args(["--no-vacuum", "--protocol=prepared", "--file=script.sql", "--log"]);
        pgbench.args(["--log-prefix=times", "--client", &flag::<String>("--clients")?]);
        stdout(
            pgbench.arg(format!("--time={}", (CONNECT_TIME + warmup + time).as_secs_f64().ceil())),
        )?;

        let mut files = fs::read_dir(&self.dir)?.flatten();
        let log = files.find(|file| file.file_name().to_string_lossy().starts_with("times."));
        // The time at which each transaction ended, and its latency.
        let mut samples = Vec::new();
        for line in fs::read_to_string(log.context("pgbench wrote no log")?.path())?.lines() {
            let fields: Result<Vec<u64>, _> = line.split(' ').map(str::parse).collect();
            let Ok(&[_client, _number, latency, _script, seconds, micros]) = fields.as_deref()
            else {
                bail!("a transaction failed: pgbench logged `{line}`");
            };
            let end = Duration::from_secs(seconds) + Duration::from_micros(micros);
            samples.push((end, Duration::from_micros(latency)));
        }

        // The end of the run is when the last transaction began.
        let begins = samples.iter().map(|(end, latency)| end.saturating_sub(*latency));
        let (first, stop) = begins.clone().min().zip(begins.max()).context("no transaction")?;
        let start = stop.saturating_sub(time).max(first);
        samples.retain(|(end, _)| *end >= start);

        // As in `process_cluster::measure`, transactions that end late count toward latency only.
        let completed = samples.iter().filter(|(end, _)| *end < stop).count();
        let mut report =
            Latencies::new(samples.iter().map(|(_, latency)| *latency).collect()).to_json();
        report["per_second"] = (completed as f64 / (stop - start).as_secs_f64()).into();
        Ok(report)
    }
}
