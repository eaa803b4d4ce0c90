//! `--certs` with real processes: who is refused and with which words, and renewals.

mod attacker;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Output,
    sync::Arc,
    time::{Duration, Instant},
};

use net::{Network, Role, TcpNetwork, Tls, tls::Certificates};
use process_cluster::{NodeAddrs, free_addresses};
use protocol::NodeId;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tempfile::TempDir;

use crate::redis::{announced, client::Redis};
use crate::{
    bench::assert_bench_ok,
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_USAGE, TIMEOUT, assert_fails,
        assert_ok, command, stderr, tempdir, unwrapped, wait_until,
    },
};

/// A directory with an authority `ca`, its certificates in `node`, `admin` and `client`, and nodes.
struct Site {
    nodes: Vec<BackgroundProcess>,
    addrs: NodeAddrs,
    dir: TempDir,
}

impl Site {
    fn new() -> Self {
        let site =
            Self { nodes: Vec::new(), addrs: free_addresses(1..=4).unwrap(), dir: tempdir() };
        site.run_ok("cert create-ca --certs ca");
        site.run_ok("cert create-node db1 --certs ca --to node");
        site.run_ok("cert create-client --admin --certs ca --to admin");
        site.run_ok("cert create-client --certs ca --to client");
        site
    }

    /// Starts three nodes of `synod start`.
    fn with_store() -> Self {
        let mut site = Self::new();
        for node in 1..=3 {
            site.spawn(&format!("{} --certs node", site.start_line(node)));
        }
        assert_fails(&site.run("init --certs client"), EXIT_REFUSED, "admin");
        site.run_ok("init --timeout 1m --certs admin");
        site.run_ok("status --wait 1m --certs client");
        for node in &site.nodes {
            assert!(!node.output().contains("the role `node`"), "{}", node.output());
        }
        site
    }

    fn addr(&self, node: u16) -> &str {
        self.addrs.0[&NodeId(node)].as_str()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start_line(&self, node: u16) -> String {
        let join = [1, 2, 3].map(|founder| self.addr(founder)).join(",");
        format!("start --listen {} --data data-{node} --join {join}", self.addr(node))
    }

    fn spawn(&mut self, line: &str) {
        let mut node = BackgroundProcess::start(command(line).current_dir(&self.dir));
        node.wait_for_output("is listening on");
        self.nodes.push(node);
    }

    fn run(&self, line: &str) -> Output {
        command(line).env("SYNOD_ADDR", self.addr(1)).current_dir(&self.dir).output().unwrap()
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> String {
        assert_ok(&self.run(line))
    }

    /// Asserts that a command fails long before its timeout.
    #[track_caller]
    fn assert_refused(&self, line: &str, exit: i32, message: &str) {
        let started = Instant::now();
        assert_fails(&self.run(line), exit, message);
        assert!(started.elapsed() < TIMEOUT / 2, "{line} has waited");
    }

    /// Asserts that a command is refused with a client's certificate, and works with an admin's.
    #[track_caller]
    fn assert_needs_admin(&self, line: &str) {
        let message = "the role `admin`: use one from `synod cert create-client --admin`";
        self.assert_refused(&format!("{line} --certs client"), EXIT_REFUSED, message);
        self.run_ok(&format!("{line} --certs admin"));
    }

    fn network(&self, role: Role) -> Arc<dyn Network> {
        let certificates = Certificates::load(&self.path(&role.to_string()), role).unwrap();
        Arc::new(Tls::new(Arc::new(TcpNetwork), certificates))
    }
}

#[test]
fn missing_foreign_and_expired_certificates_are_refused() {
    let site = Site::with_store();
    site.run_ok("cert create-client --certs ca --to expired --valid-for 0s");
    site.run_ok("cert create-ca --certs foreign");
    site.run_ok("cert create-node db4 --certs foreign");
    site.assert_refused("put k v", EXIT_ENVIRONMENT, "uses TLS: pass --certs");
    site.assert_refused("put k v --certs foreign", EXIT_ENVIRONMENT, "from another authority");
    wait_until("the certificate has expired", || {
        !site.run("status --certs expired").status.success()
    });
    site.assert_refused("put k v --certs expired", EXIT_ENVIRONMENT, "client.crt has expired");

    // An intruder trusts the nodes, so it is they who must refuse.
    let both = ["foreign/ca.crt", "ca/ca.crt"].map(|name| fs::read(site.path(name)).unwrap());
    fs::write(site.path("foreign/ca.crt"), both.concat()).unwrap();
    let unknown = "does not know the authority";
    site.assert_refused("put k v --certs foreign", EXIT_ENVIRONMENT, unknown);

    for kind in ["crt", "key"] {
        let [from, to] = ["client", "node"].map(|role| site.path(&format!("client/{role}.{kind}")));
        fs::copy(from, to).unwrap();
    }
    for (flag, message) in [
        ("", "uses TLS"),
        ("--certs foreign", unknown),
        ("--certs admin", "node.crt cannot be read"),
        ("--certs client", "lacks the role `node`"),
    ] {
        let mut line = command(&format!("{} {flag}", site.start_line(4)));
        let (exit, output) = BackgroundProcess::start(line.current_dir(&site.dir)).wait_for_exit();
        assert!(exit == EXIT_ENVIRONMENT && output.contains(message), "{flag}: {exit}, {output}");
    }
    assert_eq!(site.run_ok("node list --certs admin").lines().count(), 3);
    assert_eq!(site.run_ok("scan --certs admin"), "");
}

#[test]
fn client_uses_keys_and_locks_and_only_admin_operates() {
    let mut site = Site::with_store();
    site.run_ok("txn run 'put a 1' 'put z 2' --certs client");
    site.run_ok("lock with l --certs client -- true");
    assert_eq!(site.run_ok("get z --certs client"), "2");
    assert_bench_ok(&format!("put --addr {} --certs client", site.addr(1)), |line| site.run(line));
    site.assert_needs_admin("backup store.backup");
    site.assert_needs_admin("restore store.backup --force");
    site.spawn(&format!("{} --certs node", site.start_line(4)));
    wait_until("node 4 is a spare", || site.run_ok("node list --certs client").contains("spare"));
    site.assert_needs_admin(&format!("node remove {}", site.addr(4)));

    // Nodes that refuse the command's connection must not count as down.
    drop(site.nodes.remove(2));
    site.assert_refused("node recover --data data-3 --yes", EXIT_ENVIRONMENT, "uses TLS");
}

#[tokio::test]
async fn gateway_needs_only_the_certificate_of_a_client() {
    let mut site = Site::with_store();
    let password = site.run_ok("user add app --role write --users users -o plain");
    let line = format!("serve gateway --addr {} --users users --redis", site.addr(1));
    site.assert_refused(&format!("{line} 0.0.0.0:0 --certs client"), EXIT_USAGE, "--insecure");
    let lines = [&*format!("auth app {password}"), "set k v"].map(str::to_owned);

    site.spawn(&format!("{line} 127.0.0.1:0 --certs client"));
    let mut redis = Redis::connect(announced(&site.nodes[3].output())).await;
    assert_eq!(redis.pipeline(&lines).await, ["+OK", "+OK"]);
    assert_eq!(site.run_ok("get k --certs client"), "v");

    site.spawn(&format!("{line} 127.0.0.1:0 --certs node"));
    let mut plain = Redis::connect(announced(&site.nodes[4].output())).await;
    assert!(plain.call("ping").await.starts_with("-ERR this port needs TLS"));
}

#[test]
fn status_and_log_announce_an_expiry_until_the_renewal() {
    let mut site = Site::new();
    site.run_ok("cert create-node db1 --certs ca --to node --valid-for 31d");
    site.spawn(&format!("start --listen {} --certs node", site.addr(1)));
    site.run_ok("put k v --certs client");
    let status = |site: &Site| unwrapped(&site.run("status --certs client"));
    assert!(!status(&site).contains("expire"));

    site.run_ok("cert create-node db1 --certs ca --to node --valid-for 29d");
    let warning = "uses node/node.crt, which expires in 28 days: replace it with one from `synod";
    site.nodes[0].wait_for_output(warning);
    assert!(status(&site).contains(&format!("node 1 {warning}")), "{}", status(&site));

    site.run_ok("cert create-node db1 --certs ca --to node");
    wait_until("the warning ends", || !status(&site).contains("expire"));

    site.run_ok("cert create-client --certs ca --to client --valid-for 5h");
    let warning = "this process uses client/client.crt, which expires in 4 hours";
    assert!(status(&site).contains(warning), "{}", status(&site));
}

#[test]
fn single_group_uses_tls() {
    let mut site = Site::new();
    let own = site.addr(1).to_owned();
    let serve = "serve kvpaxos --bootstrap --certs node";
    site.spawn(&format!("{serve} --id 1 --data 1 --peers 1={own}"));
    site.run_ok("put k v --certs client");
    site.assert_refused("put k v", EXIT_ENVIRONMENT, "uses TLS: pass --certs");
}

#[test]
fn sharded_layers_have_roles() {
    let mut site = Site::new();
    let master = format!("1={}", site.addr(1));
    let node = format!("2={}", site.addr(2));
    let flags = "--bootstrap --certs node";
    site.spawn(&format!("serve shardmaster {flags} --id 1 --data 1 --peers {master}"));
    let group = format!("--groups 1 --peers {node} --master {master}");
    site.spawn(&format!("serve datastore {flags} --id 2 --data 2 {group}"));
    site.assert_needs_admin(&format!("shard join --group 1 --peers {node}"));
    site.run_ok("put k v --certs client");
    site.assert_needs_admin("backup store.backup");
    site.assert_needs_admin("restore store.backup --force");
}

#[test]
fn lock_service_and_primary_backup_use_tls() {
    let mut site = Site::new();
    let view = site.addr(1).to_owned();
    let locks = site.addr(2).to_owned();
    let flags = "--bootstrap --certs node";
    site.spawn(&format!("serve viewservice {flags} --data view --listen {view}"));
    site.spawn(&format!("serve lockmgr {flags} --id 1 --data locks --peers 1={locks}"));
    for id in [1, 2] {
        let listen = site.addr(2 + id).to_owned();
        site.spawn(&format!(
            "serve pbservice --in-memory --certs node --id {id} --view {view} --listen {listen}"
        ));
    }
    site.run_ok("put k v --certs client");
    site.run_ok(&format!("lock with l --addr {locks} --certs client -- true"));
    for node in 1..=4 {
        let line = format!("get k --addr {}", site.addr(node));
        site.assert_refused(&line, EXIT_ENVIRONMENT, "uses TLS");
    }
}

#[test]
#[ignore = "long"]
fn renewed_certificate_serves_with_no_failed_request() {
    let mut site = Site::with_store();
    let mut appended = 0;
    // Each command opens new connections.
    let mut append_until_logged = |site: &Site, message: &str, times: usize| {
        let started = Instant::now();
        while site.nodes.iter().any(|node| node.output().matches(message).count() < times) {
            assert!(started.elapsed() < Duration::from_secs(30), "no {message:?}");
            site.run_ok("append k x --certs client");
            appended += 1;
            // A node looks at its files only every few seconds.
            std::thread::sleep(Duration::from_millis(50));
        }
        site.run_ok("append k x --certs client");
        appended += 1;
    };
    fs::write(site.path("node/node.crt"), "-----BEGIN CERT").unwrap();
    append_until_logged(&site, "the earlier certificates stay in use", 1);
    site.run_ok("cert create-node db1 --certs ca --to node");
    append_until_logged(&site, "now using the renewed", 1);

    // A change of the authority, as `docs/guides/security.md` describes it.
    site.run_ok("cert create-ca --certs ca2");
    site.run_ok("cert create-client --certs ca --to old");
    site.assert_refused("cert create-client --certs ca2 --to client", EXIT_REFUSED, "append");
    let [old, new] = ["ca/ca.crt", "ca2/ca.crt"].map(|name| fs::read(site.path(name)).unwrap());
    let trust = |site: &Site, authorities: &[u8], dirs: &[&str]| {
        for dir in dirs {
            fs::write(site.path("next"), authorities).unwrap();
            fs::rename(site.path("next"), site.path(&format!("{dir}/ca.crt"))).unwrap();
        }
    };
    trust(&site, &[old, new.clone()].concat(), &["node", "client", "old"]);
    append_until_logged(&site, "now using the renewed", 2);
    site.run_ok("cert create-client --certs ca2 --to client");
    site.run_ok("cert create-node db1 --certs ca2 --to node");
    append_until_logged(&site, "now using the renewed", 3);
    trust(&site, &new, &["node", "client"]);
    append_until_logged(&site, "now using the renewed", 4);

    println!("{appended} requests during the renewals");
    assert_eq!(site.run_ok("get k --certs client").len(), appended);
    site.assert_refused("get k --certs old", EXIT_ENVIRONMENT, "does not know the authority");
    drop(site.nodes.pop());
    site.spawn(&format!("{} --certs node", site.start_line(3)));
    site.run_ok("status --wait 1m --certs client");
}

#[test]
fn public_address_needs_certificates_or_insecure() {
    let mut site = Site::new();
    let lines = [
        "start --single-node --advertise db1:1 --data a",
        "serve kvpaxos --id 1 --peers 1=127.0.0.1:1 --bootstrap --data b",
        "serve viewservice --bootstrap --data c",
        "serve pbservice --in-memory --id 1 --view 127.0.0.1:1 --advertise db1:1",
    ];
    for line in lines.map(|line| format!("{line} --listen 0.0.0.0:0")) {
        site.assert_refused(&line, EXIT_USAGE, "pass --certs");
        assert!(["a", "b", "c"].iter().all(|data| !site.path(data).exists()), "{line}");
    }
    for line in lines {
        site.spawn(&format!("{line} --listen 0.0.0.0:0 --insecure"));
        assert!(site.nodes.pop().unwrap().output().contains("warning: with --insecure"), "{line}");
    }
    site.spawn(&format!("start --listen {} --data plain", site.addr(1)));
    site.assert_refused("get k --certs client", EXIT_ENVIRONMENT, "does not use TLS");
}

#[test]
fn keys_are_private_and_an_authority_is_never_replaced() {
    let site = Site::new();
    for name in ["ca/ca.key", "node/node.key", "admin/admin.key", "client/client.key"] {
        assert_eq!(site.path(name).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    assert!(!site.path("node/ca.key").exists());
    let key = fs::read(site.path("ca/ca.key")).unwrap();
    for (line, exit, message) in [
        ("cert create-ca --certs ca", EXIT_REFUSED, "exists"),
        ("cert create-ca --certs node", EXIT_REFUSED, "exists"),
        ("cert create-ca", EXIT_USAGE, "--certs is missing"),
        ("cert create-client --certs node", EXIT_ENVIRONMENT, "`synod cert create-ca`"),
        ("cert create-node db1:7001 --certs ca", EXIT_USAGE, "without a port"),
    ] {
        site.assert_refused(line, exit, message);
    }
    assert_eq!(fs::read(site.path("ca/ca.key")).unwrap(), key);
}

#[test]
fn keys_use_the_curve_with_fast_handshakes() {
    let site = Site::new();
    for name in ["ca/ca.key", "node/node.key", "admin/admin.key", "client/client.key"] {
        let key = KeyPair::from_pem(&fs::read_to_string(site.path(name)).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn user_add_prints_a_password_that_the_file_lacks() {
    let site = Site::new();
    let line = "user add shop --users users.toml --role write --prefix a/ --prefix b/ --scripts";
    let output = site.run(line);
    let password = assert_ok(&output);
    let file = fs::read_to_string(site.path("users.toml")).unwrap();
    assert!(password.len() >= 32 && !file.contains(&password) && stderr(&output).is_empty());
    assert!(
        ["\"write\"", "\"a/\"", "\"b/\"", "true"].iter().all(|text| file.contains(text)),
        "{file}"
    );
    site.assert_refused(line, EXIT_REFUSED, "exists");
}
