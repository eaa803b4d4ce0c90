//! `synod status` and the shell on a cluster of `synod start`.

use std::{collections::BTreeMap, process::Output};

use net::Addr;
use protocol::NodeId;
use serde_json::json;
use tempfile::TempDir;

use crate::{
    harness::{
        BackgroundProcess, EXIT_CHECK_FAILED, EXIT_NOT_FOUND, EXIT_REFUSED, assert_fails,
        assert_not_serving, assert_ok, command, json_lines, run, stdout, tempdir, wait_until,
    },
    status::assert_fits,
};

/// Nodes that join node 1 one after the other, so that their ids are known.
struct Nodes {
    running: BTreeMap<u16, BackgroundProcess>,
    addrs: BTreeMap<NodeId, Addr>,
    dir: TempDir,
}

impl Nodes {
    fn launch(count: u16) -> Self {
        let addrs = process_cluster::free_addresses(1..=7).unwrap().0;
        let mut nodes = Self { running: BTreeMap::new(), addrs, dir: tempdir() };
        for id in 1..=count {
            nodes.add(id, "");
        }
        nodes
    }

    fn addr(&self, id: u16) -> &Addr {
        &self.addrs[&NodeId(id)]
    }

    fn add(&mut self, id: u16, flags: &str) {
        let join = if id == 1 { String::new() } else { format!("--join {}", self.addr(1)) };
        let line = format!("start --listen {} --data {id} {join} {flags}", self.addr(id));
        let mut node = BackgroundProcess::start(command(&line).current_dir(&self.dir));
        node.wait_for_output("is listening on");
        self.running.insert(id, node);
        // A new node is listed before the registry's leader has heard from it.
        let is_up = |row: &str| row.contains(self.addr(id).as_str()) && row.contains(" up ");
        wait_until("the node is up", || stdout(&self.status("")).lines().any(is_up));
    }

    fn status(&self, flags: &str) -> Output {
        let first = *self.running.keys().next().unwrap();
        run(&format!("status -o table --addr {} {flags}", self.addr(first)))
    }

    fn safe_to_stop(&self, arguments: &str) -> Output {
        run(&format!("node safe-to-stop {arguments} --addr {}", self.addr(1)))
    }

    /// Returns the lines above the table, once the cluster serves and has finished its changes.
    #[track_caller]
    fn verdict(&self) -> Vec<String> {
        let text = assert_fits(&self.status("--wait 1m"));
        let lines = text.split("\nGROUP").next().unwrap().replace("\n    ", " ");
        lines.lines().map(str::to_owned).collect()
    }
}

#[test]
fn cluster_is_healthy_at_each_size_and_says_what_stops_it() {
    let mut nodes = Nodes::launch(0);
    for id in [1, 2] {
        nodes.add(id, "");
        let verdict = nodes.verdict();
        assert_eq!(verdict[0], format!("healthy: {id} of {id} nodes up, one failure stops it"));
        assert!(verdict.last().unwrap().contains("`synod start --join "), "{verdict:?}");
    }
    assert_fails(&nodes.safe_to_stop("1"), EXIT_REFUSED, "it is the only voter of");
    nodes.add(3, "");
    assert_eq!(nodes.verdict(), ["healthy: 3 of 3 nodes up, 1 more can fail"]);
    // A node that joins with a zone would wait for nodes of other zones.
    for (id, zone) in [(2, "a"), (3, "b"), (1, "a")] {
        assert_ok(&nodes.safe_to_stop(nodes.addr(id).as_str()));
        nodes.running.remove(&id);
        nodes.add(id, &format!("--zone {zone}"));
    }
    let verdict = "healthy: 3 of 3 nodes up, 1 more can fail, but not a whole zone";
    let remark = "  group 1 does not survive the loss of zone a: add a node in a zone other than a and b, \
        and run `synod node remove 2` once the new node is a spare";
    wait_until("the zones are known", || nodes.verdict() == [verdict, remark]);
    let tolerance = json!({"nodes": 1, "zones": 0, "wanted_nodes": 1, "wanted_zones": 1});
    let lines = json_lines(&assert_ok(&run(&format!("status -o json --addr {}", nodes.addr(1)))));
    assert_eq!(lines.last().unwrap()["tolerance"], tolerance);

    nodes.add(4, "");
    let text = assert_ok(&run(&format!("status --addr {}", nodes.addr(4))));
    for group in ["1", "registry", "shardmaster", "locks"] {
        for id in 1..=3 {
            assert_eq!(text.matches(&format!("\n{group}\t{id}\t")).count(), 1, "{text}");
        }
    }
    let spare = format!("\n-\t4\tspare\tup\t-\t-\t{}\nmemory of node 1: data 0 B", nodes.addr(4));
    assert!(text.contains(&spare), "{text}");
}

#[test]
fn dead_node_is_named_once_with_the_next_step() {
    let mut nodes = Nodes::launch(3);
    assert_eq!(nodes.verdict(), ["healthy: 3 of 3 nodes up, 1 more can fail"]);
    nodes.running.remove(&3);
    // This is sooner than the registry's leader can notice.
    let degraded = "degraded: 2 of 3 nodes up, one more failure stops it";
    let advice = "  node 3 is down: start it again, or add a node to replace it";
    assert_eq!(nodes.verdict(), [degraded, advice]);
    assert_eq!(stdout(&nodes.status("")).matches("no reply from node 3").count(), 1);
    assert_fails(&nodes.safe_to_stop("2 --wait 0s"), EXIT_CHECK_FAILED, "waits for node 3");
    assert_fails(&nodes.safe_to_stop("9"), EXIT_NOT_FOUND, "there is no node 9");

    nodes.add(4, "");
    let verdict = nodes.verdict();
    assert!(verdict[0].starts_with("degraded: 3 of 4") && verdict.len() == 2, "{verdict:?}");
    assert!(verdict[1].contains("node 3 is down, and a spare replaces it in"), "{verdict:?}");

    nodes.running.remove(&2);
    let output = nodes.status("");
    assert_not_serving(&output, "no majority: start nodes 2, 3");
    assert!(!assert_fits(&output).contains("are fixed"));

    for id in [2, 3] {
        nodes.add(id, "");
    }
    wait_until("the nodes are back", || nodes.verdict()[0].starts_with("healthy: 4 of 4"));
}

#[test]
#[ignore = "long"]
fn no_repair_is_promised_while_first_set_has_no_majority() {
    let mut nodes = Nodes::launch(7);
    wait_until("there are two groups", || nodes.verdict()[0].contains("in each group 1 more"));
    nodes.running.retain(|id, _| ![1, 2, 5].contains(id));
    let text = assert_fits(&nodes.status(""));
    assert!(text.starts_with("not serving: 4 of 7 nodes up\n"), "{text}");
    assert!(text.contains("`synod node recover --help`") && !text.contains("replaces"), "{text}");
    assert!(text.contains("\nno reply from node 5 at "), "{text}");
}

#[test]
#[ignore = "long"]
fn shell_moves_a_shard_and_removes_the_node_at_its_address() {
    let nodes = Nodes::launch(6);
    wait_until("there are two groups", || nodes.verdict()[0].contains("in each group 1 more"));
    let line = format!("shell -o json --addr {}", nodes.addr(6));
    let mut shell = BackgroundProcess::start(&mut command(&line));
    shell.send_input(
        "txn 'put a 1' 'put b 2'\nshard move --shard 0 --group 2 --wait\nlock with l -- true\n\
         lock list\nshard groups\nnode remove 6\nnode list\nget b\nstatus --wait 1m\nquit\n",
    );
    let (code, output) = shell.wait_for_exit();
    assert!(code == 0 && output.contains(r#""value":"2""#), "{output}");
    let summary = &json_lines(output.lines().last().unwrap())[0]["summary"];
    assert_eq!(summary, "healthy: 5 of 5 nodes up, 1 more can fail", "{output}");
}
