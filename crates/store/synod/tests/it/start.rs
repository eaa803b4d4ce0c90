//! `synod start` and `synod node`: the commands that reach a cluster, and the mistakes of starting.

use std::{collections::BTreeMap, fs, net::TcpListener, path::PathBuf, process::Output};

use process_cluster::{NodeAddrs, Topology, free_addresses};
use protocol::NodeId;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    bench::assert_bench_ok,
    harness::{
        BackgroundProcess, EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED,
        EXIT_STORAGE, EXIT_UNKNOWN, EXIT_USAGE, TestCluster, assert_fails, assert_ok, command,
        exit_code, json_lines, lacks_linux, limit_file_size, signal, stderr, stdout, tempdir,
        wait_until,
    },
    monitoring::get,
};

/// The output of `node list -o json`.
pub(crate) struct NodeList {
    pub(crate) nodes: Vec<Value>,
    pub(crate) findings: Value,
}

/// Machines that each have an address and a directory `data-N`. Their numbers are not node ids.
pub(crate) struct Machines {
    running: BTreeMap<u16, BackgroundProcess>,
    addrs: NodeAddrs,
    /// The machines `1..=founders` are in each `--join`.
    founders: u16,
    dir: TempDir,
}

impl Machines {
    pub(crate) fn unstarted(founders: u16) -> Self {
        let addrs = free_addresses(1..=9).unwrap();
        Self { running: BTreeMap::new(), addrs, founders, dir: tempdir() }
    }

    /// Starts the machines `1..=count`, of which up to three found the cluster.
    pub(crate) fn launch(count: u16) -> Self {
        let mut machines = Self::unstarted(count.min(3));
        let founders = 1..=machines.founders;
        founders.clone().for_each(|machine| machines.start_unready(machine));
        if machines.founders > 1 {
            machines.run_ok("init --timeout 1m");
        }
        machines.wait_until_ready(founders);
        machines.start(4..=count);
        machines
    }

    pub(crate) fn addr(&self, machine: u16) -> &str {
        self.addrs.0[&NodeId(machine)].as_str()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the one command line of a machine.
    pub(crate) fn line(&self, machine: u16) -> String {
        let join =
            (1..=self.founders).map(|founder| self.addr(founder)).collect::<Vec<_>>().join(",");
        format!("start --listen {} --data data-{machine} --join {join}", self.addr(machine))
    }

    pub(crate) fn spawn(&self, line: &str) -> BackgroundProcess {
        BackgroundProcess::start(command(line).current_dir(&self.dir))
    }

    /// Starts machines, and waits until the store serves through each of them.
    #[track_caller]
    pub(crate) fn start(&mut self, machines: impl IntoIterator<Item = u16> + Clone) {
        for machine in machines.clone() {
            self.start_unready(machine);
        }
        self.wait_until_ready(machines);
    }

    #[track_caller]
    fn wait_until_ready(&mut self, machines: impl IntoIterator<Item = u16>) {
        for machine in machines {
            self.running.get_mut(&machine).unwrap().wait_for_output("the store is ready");
        }
    }

    pub(crate) fn start_unready(&mut self, machine: u16) {
        self.running.insert(machine, self.spawn(&self.line(machine)));
    }

    pub(crate) fn kill(&mut self, machines: &[u16]) {
        self.running.retain(|machine, _| !machines.contains(machine));
    }

    /// Suspends machines. Their connections stay open, so a request can be sent but has no answer.
    pub(crate) fn suspend(&self, machines: &[u16]) {
        for machine in machines {
            signal(self.running[machine].child.id(), Signal::STOP);
        }
    }

    /// Starts machines that the cluster has gone on without, and waits until they exit.
    #[track_caller]
    pub(crate) fn assert_retired(&self, machines: [u16; 2]) {
        for node in machines.map(|machine| self.spawn(&self.line(machine))) {
            let (code, log) = node.wait_for_exit();
            assert!(code == 0 && log.contains("MAY HOLD ACKNOWLEDGED WRITES"), "{code}: {log}");
            assert!(log.contains("synod node export --data"), "{log}");
        }
    }

    pub(crate) fn lose(&mut self, machines: &[u16]) {
        self.kill(machines);
        for machine in machines {
            fs::remove_dir_all(self.path(&format!("data-{machine}"))).unwrap();
        }
    }

    /// Runs a command whose `--addr` is the running machine with the highest number.
    pub(crate) fn run(&self, line: &str) -> Output {
        let addr = self.addr(self.running.keys().next_back().copied().unwrap_or(1));
        command(line).env("SYNOD_ADDR", addr).current_dir(&self.dir).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, line: &str) -> String {
        assert_ok(&self.run(line))
    }

    /// Returns the nodes of `node list`, and its findings.
    #[track_caller]
    pub(crate) fn list(&self) -> NodeList {
        let mut nodes = json_lines(&self.run_ok("node list -o json"));
        let findings = nodes.pop().unwrap()["findings"].take();
        NodeList { nodes, findings }
    }

    #[track_caller]
    pub(crate) fn node(&self, machine: u16) -> Value {
        self.list().nodes.into_iter().rfind(|node| node["address"] == self.addr(machine)).unwrap()
    }

    /// Waits until the cluster has this many voters and spares, and nothing left to do.
    #[track_caller]
    pub(crate) fn wait_for_layout(&self, voters: usize, spares: usize) {
        wait_until("the layout is final", || {
            let NodeList { nodes, findings } = self.list();
            let count = |state| nodes.iter().filter(|node| node["state"] == state).count();
            let counts = (count("up"), count("spare"), nodes.len());
            counts == (voters, spares, voters + spares) && findings == json!([])
        });
    }
}

#[test]
fn one_node_keeps_its_data_and_says_what_to_try() {
    let host = Machines::unstarted(1);
    let addr = host.addr(1);
    fs::write(host.path("node.toml"), format!("listen = {addr:?}\nzone = \"a\"")).unwrap();
    for line in ["put k v", "get k"] {
        let mut node = host.spawn("start --config node.toml -o json");
        node.wait_for_output(&format!("try `synod put greeting hello --addr {addr}`"));
        let value = host.run_ok(line);
        assert!(line != "get k" || value == "v", "{value}");
        assert_eq!(host.node(1)["zone"], "a");
        signal(node.child.id(), Signal::TERM);
        let (code, log) = node.wait_for_exit();
        assert_eq!(code, 0, "{log}");
        assert!(log.contains(r#""event":"serving""#) && !log.contains(" ERROR "), "{log}");
        // A node does not bury its advice in routine. A warning may be about this machine, such as its limits.
        let news = ["this is node 1", "group 1 has its voters", "group 1 joined the sharded store"];
        for line in log.lines().filter(|line| line.contains(" INFO ")) {
            assert!(news.iter().any(|text| line.contains(text)), "{line} in\n{log}");
        }
    }
    assert!(host.path("synod-data/node").is_file());
}

#[test]
fn every_client_command_works_through_a_spare() {
    let cluster = Machines::launch(4);
    cluster.wait_for_layout(3, 1);
    assert_eq!(cluster.node(4)["state"], "spare");
    fs::write(cluster.path("pairs.tsv"), "a\t1\nb\t2\n").unwrap();
    cluster.run_ok("load pairs.tsv");
    cluster.run_ok("mset c 3 d 4");
    cluster.run_ok("txn pending");
    assert_eq!(cluster.run_ok("scan"), "a\t1\nb\t2\nc\t3\nd\t4");
    assert_eq!(cluster.run_ok("lock with name -- echo held"), "held");
    cluster.run_ok("lock list");
    cluster.run_ok("shard rebalance --automatic on");
    assert!(cluster.run_ok("shard groups").starts_with("1\t256\t"));
    wait_until("the list counts the keys", || cluster.node(1)["keys"] == 4);
    for workload in ["put", "bank", "lock"] {
        let arguments = format!("{workload} --clients 2 --addr {}", cluster.addr(4));
        assert_bench_ok(&arguments, |line| cluster.run(line));
    }
    cluster.run_ok("backup file");
}

#[test]
fn commands_that_would_fight_the_planner_name_the_right_one() {
    let cluster = Machines::launch(1);
    cluster.wait_for_layout(1, 0);
    for (line, pointer) in [
        ("shard join --group 2 --peers 2=h:1", "`synod start --join`"),
        ("shard leave --group 1 --allow-empty", "`synod node remove`"),
        ("shard leave --group 1 --lost", "`synod node recover"),
        ("shard init --shards 4", "are fixed"),
        ("node remove 1", "start another node with --join"),
    ] {
        assert_fails(&cluster.run(line), EXIT_REFUSED, pointer);
    }
    for line in ["node remove 2", "node remove h:1", "shard leave --group 2 --lost"] {
        assert_fails(&cluster.run(line), EXIT_NOT_FOUND, "there is no");
    }
    let layer = TestCluster::launch(Topology::Kv);
    for line in ["node list", "node remove 1"] {
        assert_fails(&layer.run(line), EXIT_USAGE, "`synod start`");
    }
}

#[test]
fn removed_node_hands_over_to_a_spare_and_exits_with_0() {
    let mut cluster = Machines::launch(4);
    cluster.wait_for_layout(3, 1);
    cluster.run_ok("put k v");
    let id = cluster.node(2)["node"].clone();
    cluster.run_ok(&format!("node remove {}", cluster.addr(2)));
    assert!(cluster.list().nodes.iter().all(|node| node["node"] != id));
    let first = cluster.running.remove(&2).unwrap().wait_for_exit();
    for (code, log) in [first, cluster.spawn(&cluster.line(2)).wait_for_exit()] {
        assert!(code == 0 && log.contains("was removed") && log.contains("delete data-2"), "{log}");
    }
    cluster.run_ok(&format!("node remove {id}"));
    cluster.wait_for_layout(3, 0);
    wait_until("the spare has the key", || cluster.node(4)["keys"] == 1);
}

#[test]
fn node_that_was_removed_while_down_does_not_say_that_it_is_ready() {
    let mut cluster = Machines::launch(4);
    cluster.wait_for_layout(3, 1);
    cluster.kill(&[2]);
    let reply = cluster.run_ok(&format!("node remove {} -o table", cluster.addr(2)));
    assert!(reply.contains("no longer needed, unless its set was recovered"), "{reply}");
    let (code, log) = cluster.spawn(&cluster.line(2)).wait_for_exit();
    assert!(code == 0 && !log.contains("is ready"), "{code}: {log}");
    assert!(log.contains("if you have run `synod node recover`"), "{log}");
}

#[test]
fn list_names_what_is_missing_and_removal_does_not_hang_without_a_majority() {
    let mut cluster = Machines::launch(4);
    cluster.wait_for_layout(3, 1);
    cluster.kill(&[4, 3]);
    wait_until("the list names the node", || {
        cluster.list().findings.to_string().contains("is down: start")
    });
    let logs = || cluster.running.values().map(BackgroundProcess::output).collect::<String>();
    wait_until("the log names the node", || {
        logs().contains(&format!("{} is down", cluster.addr(3)))
    });
    // The log has no line for each connection. If node 3 has led, it does give the cause of the election.
    for noise in ["to be added", "connected to", "cannot connect to", "lost the connection to"] {
        assert!(!logs().contains(noise), "{}", logs());
    }
    cluster.kill(&[2]);
    wait_until("the leader has stepped down", || {
        cluster.list().findings.to_string().contains("majority")
    });
    let table = cluster.run_ok("node list -o table");
    assert!(table.contains("has no majority") && table.matches(" down ").count() == 3, "{table}");
    assert!(table.lines().all(|line| line.len() <= 100), "{table}");
    assert_fails(&cluster.run("node remove 2"), EXIT_REFUSED, "no majority");
}

#[test]
#[ignore = "long"]
fn removal_gives_up_when_its_successor_dies_and_goes_on_later() {
    let mut cluster = Machines::launch(4);
    cluster.wait_for_layout(3, 1);
    cluster.run_ok(&format!("node remove {}", cluster.addr(4)));
    cluster.kill(&[4]);
    cluster.start([5]);
    cluster.wait_for_layout(3, 1);

    // The spare counts as up for two more seconds.
    cluster.kill(&[5]);
    let line = format!("node remove {}", cluster.addr(2));
    let output = cluster.run(&line);
    if exit_code(&output) != EXIT_REFUSED {
        let errors = stderr(&output);
        assert_eq!(exit_code(&output), EXIT_UNKNOWN, "{errors}");
        assert!(errors.contains("goes on by itself: node 5 is down"), "{errors}");
        assert_eq!(exit_code(&cluster.run(&format!("{line} --wait 0s"))), EXIT_UNKNOWN);

        cluster.start([5]);
        assert_eq!(cluster.running.remove(&2).unwrap().wait_for_exit().0, 0);
    }
}

#[test]
fn list_fits_100_columns_with_a_long_zone() {
    let host = Machines::unstarted(1);
    let _node = host.spawn(&format!("{} --zone {}", host.line(1), "z".repeat(30)));
    host.run_ok("put k v");
    let table = host.run_ok("node list -o table");
    assert!(table.lines().all(|line| line.len() <= 100), "{table}");
    assert!(table.contains("group 1*,") && table.contains("locks*"), "{table}");
}

#[test]
fn wrong_flags_name_the_fix_and_leave_no_directory() {
    let host = Machines::unstarted(1);
    let own = host.addr(1);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(host.path("file"), "").unwrap();

    for (flags, exit, pointer) in [
        ("0.0.0.0:0 --insecure".to_owned(), EXIT_USAGE, "--single-node"),
        ("0.0.0.0:0 --insecure --single-node".to_owned(), EXIT_USAGE, "add --advertise"),
        ("localhost:0 --join 192.0.2.1:7001".to_owned(), EXIT_USAGE, "--listen 0.0.0.0"),
        (format!("{own} --advertise 192.0.2.1:7001"), EXIT_USAGE, "--listen 0.0.0.0"),
        ("localhost:0 --advertise localhost".to_owned(), EXIT_USAGE, "--advertise has no port"),
        (format!("{own} --single-node --join {own}"), EXIT_USAGE, "omit it or --join"),
        (format!("{own} --join db1:"), EXIT_USAGE, "HOST:PORT"),
        (format!("{own} --join 1=db1:7001"), EXIT_USAGE, "HOST:PORT"),
        (format!("{own} --join http://db1:7001"), EXIT_USAGE, "HOST:PORT"),
        (format!("{own} --replicas 2"), EXIT_USAGE, "1, 3 or 5"),
        (format!("{own} --down-after 1s"), EXIT_USAGE, "at least 2s"),
        (format!("{own} --bootstrap"), EXIT_USAGE, "omit it"),
        (format!("{own} --id 1"), EXIT_USAGE, "omit it"),
        (format!("{own} --peers 1={own}"), EXIT_USAGE, "use --join"),
        (format!("{own} --data file/data"), EXIT_ENVIRONMENT, "is a file"),
        (taken.local_addr().unwrap().to_string(), EXIT_ENVIRONMENT, "its own --listen"),
    ] {
        assert_fails(&host.run(&format!("start --listen {flags}")), exit, pointer);
        assert!(!host.path("synod-data").exists(), "{flags}");
    }
}

#[test]
fn new_node_and_its_clients_say_for_whom_it_waits() {
    let mut cluster = Machines::unstarted(2);
    cluster.start_unready(1);
    let missing = format!("waits for {}", cluster.addr(2));
    cluster.running.get_mut(&1).unwrap().wait_for_output(&missing);
    for line in ["get k", "node list", "lock list"] {
        let output = cluster.run(&format!("{line} --timeout 500ms"));
        assert_fails(&output, EXIT_ENVIRONMENT, "waits for the nodes of --join");
    }
    assert_fails(&cluster.run("init --timeout 500ms"), EXIT_REFUSED, cluster.addr(2));

    cluster.start_unready(2);
    let log = cluster.running.get_mut(&2).unwrap();
    log.wait_for_output("is its volume missing");
    log.wait_for_output("waits for `synod init`");
    let id = cluster.run_ok("init --timeout 1m");
    assert!(
        !cluster.run_ok("shard groups -o plain").is_empty(),
        "`init` waits for the first group"
    );
    cluster.wait_until_ready(1..=2);
    assert_fails(&cluster.run("init"), EXIT_REFUSED, &format!("belongs to cluster {id}"));
    assert_fails(&cluster.run(&format!("init --cluster {id}")), EXIT_USAGE, "omit it");
}

/// Asserts how a start ends, and that it does not give the advice for `synod serve`.
#[track_caller]
fn assert_start_fails(host: &Machines, line: &str, exit: i32, pointer: &str) {
    let (code, log) = host.spawn(line).wait_for_exit();
    assert!(code == exit && log.lines().last().unwrap().contains(pointer), "{code}: {log}");
    assert!(!log.contains("--bootstrap") && !log.contains("are fixed"), "{log}");
}

#[test]
fn directory_serves_one_node_and_one_command() {
    let mut host = Machines::launch(1);
    let second = format!("start --listen {} --data data-1", host.addr(2));
    assert_start_fails(&host, &second, EXIT_ENVIRONMENT, "in use by another process");
    host.kill(&[1]);
    assert_start_fails(&host, &format!("{second} --replicas 5"), EXIT_USAGE, "--replicas 3");
    let serve = format!("serve kvpaxos --id 1 --peers 1={} --bootstrap --data", host.addr(2));
    for dir in ["data-1", "data-1/locks"] {
        assert_fails(&host.run(&format!("{serve} {dir}")), EXIT_ENVIRONMENT, "`synod start`");
    }
    host.spawn(&format!("{serve} data-2")).wait_for_output("is listening on");
    assert_start_fails(&host, &host.line(2), EXIT_ENVIRONMENT, "belongs to `synod serve`");
    assert_fails(&host.run("node recover --data data-2"), EXIT_ENVIRONMENT, "`synod serve");
    for dir in ["data-1", "data-1/locks", "data-2"] {
        assert_fails(&host.run(&format!("wal export {dir}")), EXIT_ENVIRONMENT, "`synod backup`");
    }
}

#[test]
fn damaged_node_is_told_to_delete_its_directory_and_is_then_rebuilt() {
    let mut cluster = Machines::launch(3);
    cluster.run_ok("put k v");
    cluster.kill(&[3]);

    let hint = "delete data-3 and start again with the same line";
    for (name, exit) in [
        ("node", EXIT_ENVIRONMENT),
        (&format!("locks/{}", wal::directory::IDENTITY_FILE), EXIT_STORAGE),
        (&format!("group-1/{}", wal::directory::CLUSTER_FILE), EXIT_STORAGE),
    ] {
        let path = cluster.path("data-3").join(name);
        let intact = fs::read(&path).unwrap();
        fs::write(&path, "garbage").unwrap();
        assert_start_fails(&cluster, &cluster.line(3), exit, hint);
        let output = cluster.run("wal verify data-3");
        assert_fails(&output, EXIT_CHECK_FAILED, "data-3 and start again with the same line");

        fs::remove_file(&path).unwrap();
        assert_start_fails(&cluster, &cluster.line(3), exit, hint);
        fs::write(&path, intact).unwrap();
    }

    cluster.lose(&[3]);
    cluster.start([3]);
    cluster.wait_for_layout(3, 0);
    let is_rebuilt = |node: Value| node["node"] == 4 && node["keys"] == 1;
    wait_until("a new node has the key", || is_rebuilt(cluster.node(3)));
}

#[test]
fn failed_disk_stops_the_node_with_7() {
    if lacks_linux("prlimit") {
        return;
    }
    let mut host = Machines::launch(1);
    limit_file_size(host.running[&1].child.id(), 4096);
    host.run(&format!("put k {} --timeout 1s", "v".repeat(8192)));
    let (code, log) = host.running.remove(&1).unwrap().wait_for_exit();
    assert!(code == EXIT_STORAGE && log.contains("the disk has failed"), "{code}: {log}");
}

#[test]
fn offline_tools_read_each_replica() {
    let host = Machines::unstarted(1);
    let _node = host.spawn(&format!("{} --snapshot-size 1KiB", host.line(1)));
    let snapshots = || {
        host.run_ok(&format!("put key {}", "v".repeat(1024)));
        let reports = json_lines(&host.run_ok("wal verify data-1 -o json"));
        assert_eq!(reports.len(), 4);
        assert_eq!(reports[0]["dir"], "data-1/group-1");
        reports[0]["snapshots"].clone()
    };
    wait_until("the group has a snapshot", || snapshots()[0]["state"] == "intact");
    host.run_ok("lock with name -- true");
    for name in ["group-1", "registry", "shardmaster", "locks"] {
        let dump = stdout(&host.run(&format!("wal dump data-1/{name}")));
        assert!(dump.contains("Accepted") && !dump.contains("undecodable"), "{name}: {dump}");
    }
    assert_fails(&host.run("wal dump data-1"), EXIT_USAGE, "data-1/group-1, data-1/registry");
}

#[test]
fn cluster_id_from_status_keeps_nodes_and_clients_from_any_other_cluster() {
    let mut machines = Machines::launch(1);
    let status = machines.run_ok("status");
    let id = status.lines().find_map(|line| line.strip_prefix("cluster id: ")).expect(&status);
    machines.run_ok(&format!("--cluster {id} put key value"));

    // With the id, the node waits for its cluster after the loss of its disk.
    machines.lose(&[1]);
    let mut node = machines.spawn(&format!("{} --cluster {id}", machines.line(1)));
    node.wait_for_output(&format!("waits for a node of cluster {id}"));
    drop(node);

    // Without it, the node founds another, which a client with the id does not use.
    machines.start([1]);
    let output = machines.run(&format!("put key value --cluster {id}"));
    assert_fails(&output, EXIT_ENVIRONMENT, "leads to another cluster");
    assert_fails(&machines.run("get key --cluster production"), EXIT_USAGE, "hexadecimal");

    // Nor does a gateway with the id use that cluster, or a recovery its directory.
    let http = machines.addr(2);
    let line = format!("serve gateway --addr {} --http {http} --cluster {id}", machines.addr(1));
    let _gateway = machines.spawn(&line);
    wait_until("the gateway refuses", || get(http, "/v1/kv/key").body.contains("another cluster"));
    machines.kill(&[1]);
    let output = machines.run(&format!("node recover --data data-1 --cluster {id}"));
    assert_fails(&output, EXIT_USAGE, "correct --data or --cluster");
}

#[test]
fn node_that_hangs_is_not_reached_and_one_that_has_exited_is_down() {
    let mut machines = Machines::launch(3);
    let has_state = |machines: &Machines, state: &str| {
        let mut nodes = machines.list().nodes.into_iter();
        nodes.any(|node| node["address"] == machines.addr(1) && node["state"] == state)
    };

    machines.suspend(&[1]);
    wait_until("the node is not reached", || has_state(&machines, "not-reached"));
    machines.kill(&[1]);
    wait_until("the node is down", || has_state(&machines, "down"));
}

#[test]
fn node_on_ipv4_says_what_to_change_if_its_address_is_ipv6() {
    let machines = Machines::unstarted(1);
    let line = "start --listen 0.0.0.0:0 --advertise [fd00::1]:7001 --single-node --insecure";
    machines.spawn(line).wait_for_output("has only IPv6 addresses: use --listen [::]:");
}
