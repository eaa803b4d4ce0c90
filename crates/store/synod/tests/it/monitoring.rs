//! The probes, the metrics, the alert rules and the console of real nodes.

#[path = "../../../../tools/lab/tests/it/chromium.rs"]
#[expect(dead_code, reason = "the console has nothing to click")]
mod chromium;
mod console;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant, UNIX_EPOCH},
};

use process_cluster::{NodeAddrs, free_addresses};
use protocol::NodeId;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{
    BackgroundProcess, TIMEOUT, assert_ok, command, json_lines, lacks_linux, signal, stdout,
    tempdir, wait_until,
};

/// The machine `n` has its HTTP port under the number `HTTP + n`.
const HTTP: u16 = 10;
const GROUPS: [&str; 4] = ["1", "registry", "shardmaster", "locks"];

/// Machines that each have two addresses and a directory.
struct Nodes {
    running: BTreeMap<u16, BackgroundProcess>,
    addrs: NodeAddrs,
    dir: TempDir,
}

impl Nodes {
    fn unstarted() -> Self {
        let addrs = free_addresses((1..=6).chain(HTTP + 1..=HTTP + 6)).unwrap();
        Self { running: BTreeMap::new(), addrs, dir: tempdir() }
    }

    /// Starts three nodes, and waits until they have nothing left to change.
    fn launch() -> Self {
        let mut nodes = Self::unstarted();
        for machine in 1..=3 {
            nodes.start(machine);
        }
        nodes.run_ok("init --timeout 1m");
        nodes.wait_for_verdict("healthy: 3 of 3");
        nodes
    }

    fn addr(&self, machine: u16) -> &str {
        self.addrs.0[&NodeId(machine)].as_str()
    }

    fn start(&mut self, machine: u16) {
        let addr = self.addr(machine);
        let join = [1, 2, 3].map(|machine| self.addr(machine)).join(",");
        let flags = format!("--data {machine} --quota 1GiB --memory 512MiB --redis off");
        self.spawn(machine, &format!("start --listen {addr} --join {join} {flags}"));
    }

    /// Starts any kind of node, and waits until it is healthy.
    fn spawn(&mut self, machine: u16, line: &str) {
        let line = format!("{line} --http {}", self.addr(HTTP + machine));
        let mut node = BackgroundProcess::start(command(&line).current_dir(&self.dir));
        node.wait_for_output("is listening on");
        self.running.insert(machine, node);
        self.wait_for(machine, "/health", 200, "ok");
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> String {
        let mut command = command(line);
        assert_ok(&command.env("SYNOD_ADDR", self.addr(1)).current_dir(&self.dir).output().unwrap())
    }

    #[track_caller]
    fn wait_for_verdict(&self, verdict: &str) {
        self.wait_for(1, "/v1/status", 200, verdict);
        self.run_ok("status --wait 1m");
    }

    fn get(&self, machine: u16, path: &str) -> Answer {
        get(self.addr(HTTP + machine), path)
    }

    #[track_caller]
    fn wait_for(&self, machine: u16, path: &str, code: u16, text: &str) {
        wait_until(&format!("{path} of machine {machine} answers {code} with {text:?}"), || {
            let answer = self.get(machine, path);
            println!("{path}: {} {}", answer.code, answer.body.lines().last().unwrap_or_default());
            answer.code == code && answer.body.contains(text)
        });
    }

    fn metric(&self, machine: u16, series: &str) -> Option<f64> {
        value_of(&self.get(machine, "/metrics").body, series)
    }

    /// Returns the sum of a metric of group 1 over all running nodes.
    fn total(&self, name: &str) -> f64 {
        let series = format!("{name}{{group=\"1\"}}");
        self.running.keys().filter_map(|machine| self.metric(*machine, &series)).sum()
    }

    fn leader(&self, group: &str) -> u16 {
        let series = format!("synod_server_is_leader{{group=\"{group}\"}}");
        let mut leader = None;
        wait_until("a node leads", || {
            leader = self
                .running
                .keys()
                .copied()
                .find(|machine| self.metric(*machine, &series) == Some(1.0));
            leader.is_some()
        });
        leader.unwrap()
    }
}

/// The answer to an HTTP request.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    pub(crate) code: u16,
    pub(crate) body: String,
}

/// Sends a request. If the connection fails, the code is 0 and the body is the error.
///
/// A starting node opens its port once only to see that it is free, which resets a connection.
pub(crate) fn get(addr: &str, path: &str) -> Answer {
    let answer = TcpStream::connect(addr).and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
        io::read_to_string(stream)
    });
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => return Answer { code: 0, body: error.to_string() },
    };
    let (head, body) = answer.split_once("\r\n\r\n").expect(&answer);
    Answer { code: head.split(' ').nth(1).unwrap().parse().unwrap(), body: body.to_owned() }
}

/// Returns the value of a series such as `name{label="value"}`.
fn value_of(scrape: &str, series: &str) -> Option<f64> {
    scrape.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

fn doc(name: &str) -> PathBuf {
    Path::new("../../../docs").join(name)
}

#[test]
fn node_is_healthy_throughout_and_ready_only_with_a_majority() {
    let mut nodes = Nodes::unstarted();
    nodes.start(1);
    let waiting = Answer { code: 503, body: "it waits for its cluster\n".to_owned() };
    assert_eq!(nodes.get(1, "/ready"), waiting);
    for machine in [2, 3] {
        nodes.start(machine);
    }
    nodes.run_ok("init --timeout 1m");
    nodes.wait_for_verdict("healthy: 3 of 3");
    for machine in 1..=3 {
        nodes.wait_for(machine, "/ready", 200, "ok");
    }

    nodes.running.remove(&3);
    nodes.wait_for(1, "/v1/status", 200, "degraded: 2 of 3");
    nodes.wait_for(1, "/ready", 200, "ok");

    nodes.running.remove(&2);
    let reasons = GROUPS.map(|group| format!("group {group}: the replica reaches no leader\n"));
    nodes.wait_for(1, "/ready", 503, &reasons.concat());
    assert_eq!(nodes.get(1, "/health"), Answer { code: 200, body: "ok\n".to_owned() });
    // `/ready` calls the leader, whereas the replica gives it up only after an election timeout.
    wait_until("the replica has no leader", || {
        nodes.metric(1, "synod_server_has_leader{group=\"1\"}") == Some(0.0)
    });
    nodes.wait_for(1, "/v1/status", 200, "not serving: 1 of 3");

    nodes.start(2);
    nodes.wait_for(1, "/ready", 200, "ok");
}

#[test]
fn timing_probes_and_metrics_do_not_wait_for_peers_that_hang() {
    let nodes = Nodes::launch();
    let survivor = nodes.leader("1") % 3 + 1;
    for (_, process) in nodes.running.iter().filter(|(machine, _)| **machine != survivor) {
        signal(process.child.id(), Signal::STOP);
    }
    let timed_get = |path, limit_ms| {
        let start = Instant::now();
        let code = nodes.get(survivor, path).code;
        assert!(start.elapsed() < Duration::from_millis(limit_ms), "{path}: {:?}", start.elapsed());
        code
    };
    wait_until("the node is not ready", || timed_get("/ready", 900) == 503);
    assert_eq!(timed_get("/health", 900), 200);
    assert_eq!(timed_get("/metrics", 2000), 200);
}

#[test]
fn status_has_the_objects_of_the_command_and_callers_share_one_survey() {
    let nodes = Nodes::launch();
    let printed = json_lines(&nodes.run_ok("status -o json"));
    wait_until("both have the same verdict", || {
        let served = json_lines(&nodes.get(2, "/v1/status").body);
        served.len() == printed.len() && served.last() == printed.last()
    });
    // No two surveys are equal, because each has the age of the counters.
    let start = Instant::now();
    let answers = std::thread::scope(|scope| {
        let callers: Vec<_> = (0..32).map(|_| scope.spawn(|| nodes.get(3, "/v1/status"))).collect();
        callers.into_iter().map(|caller| caller.join().unwrap()).collect::<BTreeSet<_>>()
    });
    assert!(answers.len() as u64 <= start.elapsed().as_secs() + 1, "{} surveys", answers.len());
    wait_until("a new survey is served", || !answers.contains(&nodes.get(3, "/v1/status")));
}

#[test]
fn metrics_follow_writes_and_a_failover() {
    let mut nodes = Nodes::launch();
    let names = ["synod_server_write_duration_seconds", "synod_disk_wal_fsync_duration_seconds"];
    let counts = |nodes: &Nodes| names.map(|name| nodes.total(&format!("{name}_count")));
    let [writes, syncs] = counts(&nodes);
    for key in 0..5 {
        nodes.run_ok(&format!("put {key} value"));
    }
    wait_until("all replicas have the keys", || nodes.total("synod_keys") == 15.0);
    wait_until(
        "the writes are counted",
        || matches!(counts(&nodes), [now, synced] if now >= writes + 5.0 && synced >= syncs + 10.0),
    );
    wait_until("no write waits", || nodes.total("synod_server_proposals_pending") == 0.0);
    wait_until("all voters are up", || nodes.total("synod_server_voters_up") == 3.0);
    let tolerated = |nodes: &Nodes, suffix: &str| {
        let name = format!(r#"synod_server_tolerated_failures{suffix}{{group="1",domain="node"}}"#);
        nodes.metric(nodes.leader("1"), &name)
    };
    wait_until("a node can fail", || tolerated(&nodes, "") == Some(1.0));
    assert_eq!(nodes.metric(1, "synod_quota_bytes"), Some(f64::from(1 << 30)));
    assert_eq!(nodes.metric(1, "synod_memory_limit_bytes"), Some(f64::from(512 << 20)));
    assert_eq!(nodes.metric(1, "synod_memory_data_limit_bytes"), Some(f64::from(256 << 20)));
    wait_until("the keys take memory", || nodes.metric(1, "synod_memory_data_bytes") > Some(0.0));
    assert_eq!(nodes.metric(1, "synod_shards{group=\"1\",phase=\"serving\"}"), Some(256.0));

    let leader = nodes.leader("1");
    let changes = "synod_server_leader_changes_seen_total{group=\"1\"}";
    let follower = leader % 3 + 1;
    let before = nodes.metric(follower, changes).unwrap();
    assert!(before < 10.0, "{before} changes");
    nodes.running.remove(&leader);
    wait_until("the change is counted", || nodes.metric(follower, changes) > Some(before));
    wait_until("a voter is missing", || nodes.total("synod_server_voters_up") == 2.0);
    assert_eq!(nodes.total("synod_server_voters"), 6.0);
    let both = || ["", "_wanted"].map(|suffix| tolerated(&nodes, suffix));
    wait_until("no node can fail", || both() == [Some(0.0), Some(1.0)]);
}

#[test]
fn each_metric_of_the_manual_and_the_rules_exists_and_promtool_accepts_both() {
    if lacks_linux("/proc") {
        return;
    }
    let nodes = Nodes::launch();
    let leader = nodes.leader("1");
    assert_eq!(nodes.get(leader, "/v1/kv/missing").code, 404);
    let text = nodes.get(leader, "/metrics").body;
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    // The next test checks the one that needs TLS.
    let served: BTreeSet<_> = names.chain(["synod_certificate_expiry_timestamp_seconds"]).collect();
    let [manual, rules] = ["guides/monitoring.md", "deploy/alerts.yaml"].map(|name| {
        let text = fs::read_to_string(doc(name)).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names = words.filter(|word| word.starts_with("synod_") || word.starts_with("process_"));
        let names =
            names.filter(|name| *name != "synod_").map(|name| name.trim_end_matches("_bucket"));
        names.map(str::to_owned).collect::<BTreeSet<_>>()
    });
    assert_eq!(manual.iter().collect::<Vec<_>>(), served.into_iter().collect::<Vec<_>>());
    assert!(rules.len() >= 5 && rules.is_subset(&manual), "{rules:?}");

    if Command::new("promtool").arg("--version").output().is_err() {
        return simulator::report_skipped("`promtool` is not installed");
    }
    let scrape = nodes.dir.path().join("scrape");
    fs::write(&scrape, &text).unwrap();
    let mut metrics = Command::new("promtool");
    let mut rules = Command::new("promtool");
    metrics.args(["check", "metrics"]).stdin(fs::File::open(scrape).unwrap());
    rules.args(["check", "rules"]).arg(doc("deploy/alerts.yaml"));
    assert_ok(&metrics.output().unwrap());
    assert!(assert_ok(&rules.output().unwrap()).contains("8 rules found"));
}

#[test]
fn node_with_certificates_is_ready_and_reports_their_expiry() {
    if Command::new("curl").arg("--version").output().is_err() {
        return simulator::report_skipped("`curl` is not installed");
    }
    let nodes = Nodes::unstarted();
    nodes.run_ok("cert create-ca --certs ca");
    let host = nodes.addr(1).split_once(':').unwrap().0;
    nodes.run_ok(&format!("cert create-node {host} --certs ca --to node --valid-for 10d"));
    let password = nodes.run_ok("user add reader --role monitor --users users -o plain");
    let addr = nodes.addr(1);
    let http = nodes.addr(HTTP + 1);
    let line =
        format!("start --listen {addr} --http {http} --redis off --certs node --users users");
    let _node = BackgroundProcess::start(command(&line).current_dir(&nodes.dir));
    let get = |path| {
        let mut curl = Command::new("curl");
        curl.args(["--noproxy", "*", "--cacert", "ca/ca.crt"]);
        curl.args(format!("https://{http}{path}").split(' '));
        curl.args(["--user", &format!("reader:{password}")]);
        stdout(&curl.current_dir(&nodes.dir).output().unwrap())
    };
    wait_until("it is ready", || get("/ready") == "ok");
    wait_until("its survey succeeds", || get("/v1/status").contains("healthy: 1"));
    assert!(get("/v1/status").contains("node 1 uses node/node.crt, which expires in 9 days"));
    let text = get("/metrics");
    let expiry = value_of(&text, "synod_certificate_expiry_timestamp_seconds").expect(&text);
    let days = (expiry - UNIX_EPOCH.elapsed().unwrap().as_secs_f64()) / 86_400.0;
    assert!((9.9..=10.0).contains(&days), "{days} days");

    // A restart would not help, and would end the connections that still work.
    nodes.run_ok(&format!("cert create-node {host} --certs ca --to node --valid-for 10s"));
    wait_until("the certificate has expired", || get("/ready --insecure").contains("has expired"));
    assert_eq!(get("/health --insecure"), "ok");
}

#[test]
fn each_layer_of_serve_and_a_gateway_become_ready() {
    let mut nodes = Nodes::unstarted();
    let [a, b, c, d, e, f] = [1, 2, 3, 4, 5, 6].map(|machine| nodes.addr(machine).to_owned());
    let layers = [
        (format!("shardmaster --id 1 --peers 1={a}"), "synod_server_is_leader{group=\"shardmaster"),
        (
            format!("shardkv --id 2 --peers 2={b} --groups 3,7 --master 1={a}"),
            "synod_keys{group=\"7",
        ),
        (format!("kvpaxos --id 1 --peers 1={c} --quota 1MiB"), "synod_quota_bytes 1048576"),
        (format!("lockmgr --id 1 --peers 1={d}"), "synod_server_is_leader{group=\"locks"),
        (format!("viewservice --listen {e}"), "synod_disk_free_bytes"),
        (format!("pbservice --id 1 --listen {f} --view {e} --durable"), "synod_keys{group=\"pb"),
    ];
    for (machine, (layer, series)) in (1..).zip(layers) {
        nodes.spawn(machine, &format!("serve {layer} --data {machine} --bootstrap"));
        nodes.wait_for(machine, "/ready", 200, "ok");
        nodes.wait_for(machine, "/metrics", 200, series);
    }
    nodes.wait_for(3, "/v1/status", 200, "node 1 leads");
    nodes.wait_for(2, "/v1/status", 404, "give the shardmaster's address");

    nodes.running.clear();
    nodes.spawn(2, &format!("serve gateway --addr {a} --redis off"));
    nodes.wait_for(2, "/ready", 503, "cannot reach");
    nodes.spawn(1, &format!("start --listen {a} --data node --redis off"));
    nodes.wait_for(2, "/ready", 200, "ok");
    nodes.wait_for(2, "/v1/status", 200, "healthy: 1 of 1");
}

#[test]
fn gateway_stays_ready_without_the_node_that_it_was_given() {
    let mut nodes = Nodes::launch();
    nodes.spawn(4, &format!("serve gateway --addr {} --redis off", nodes.addr(1)));
    nodes.wait_for(4, "/ready", 200, "ok");
    nodes.running.remove(&1);
    // An earlier answer may come from the cache.
    let fresh_at = Instant::now() + Duration::from_secs(1);
    wait_until("it is ready", || Instant::now() > fresh_at && nodes.get(4, "/ready").code == 200);
}

#[test]
fn stopping_node_is_not_ready_while_it_still_serves() {
    let mut nodes = Nodes::unstarted();
    let line = format!("start --listen {} --data 1 --shutdown-delay 10m", nodes.addr(1));
    nodes.spawn(1, &line);
    nodes.wait_for(1, "/ready", 200, "ok");
    signal(nodes.running[&1].child.id(), Signal::TERM);
    nodes.wait_for(1, "/ready", 503, "it is stopping");
    nodes.run_ok("put k served");
    nodes.wait_for(1, "/v1/kv/k", 200, "served");
    nodes.wait_for(1, "/health", 200, "ok");
    signal(nodes.running[&1].child.id(), Signal::TERM);
    assert_eq!(nodes.running.remove(&1).unwrap().wait_for_exit().0, 143);
}
