//! Each kind of store as people run it. The documented commands start it, and it is then put
//! through crashes, a full disk, a wrong address and a lost disk.

use std::{
    collections::BTreeSet,
    fs,
    ops::{Deref, DerefMut},
};

use crate::{
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_STORAGE, lacks_linux, limit_file_size, wait_until,
    },
    load::tsv_lines,
    manual::Manual,
};

/// An address at which nothing listens.
const WRONG_ADDR: &str = "127.0.0.1:1";

/// A running store. The tests assume that its last two nodes share a group.
struct Deployment {
    manual: Manual,
    /// Increments a counter in the store and returns it.
    increment: fn(&Self) -> usize,
    counter: usize,
}

impl Deref for Deployment {
    type Target = Manual;

    fn deref(&self) -> &Manual {
        &self.manual
    }
}

impl DerefMut for Deployment {
    fn deref_mut(&mut self) -> &mut Manual {
        &mut self.manual
    }
}

impl Deployment {
    /// Runs sessions, of which the first starts all nodes.
    fn start(sessions: &[&str], node_count: usize, increment: fn(&Self) -> usize) -> Self {
        let mut manual = Manual::new();
        for (index, name) in sessions.iter().enumerate() {
            manual.run_session(name, if index == 0 { node_count } else { 0 });
        }
        let mut store = Self { manual, increment, counter: 0 };
        store.counter = increment(&store);
        store
    }

    /// Asserts that the store accepts a write, and has applied each earlier one exactly once.
    #[track_caller]
    fn assert_serves(&mut self) {
        self.counter += 1;
        assert_eq!((self.increment)(self), self.counter);
    }

    fn is_pb(&self) -> bool {
        self.nodes[0].role() == "serve viewservice"
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        // A lock service has no status command.
        if self.nodes[0].role() != "serve lockmgr" {
            self.wait_for_verdict("healthy");
        }
    }

    /// Restarts a node with its documented line.
    fn restart(&mut self, index: usize) {
        self.restart_with(index, &self.nodes[index].line.clone());
    }

    fn restart_with(&mut self, index: usize, line: &str) {
        self.nodes[index].kill();
        let process = BackgroundProcess::start(&mut self.command(line));
        self.nodes[index].restarted.insert(process).wait_for_output("is listening on");
    }

    fn survive_faults(&mut self) {
        let last = self.nodes.len() - 1;
        for index in 0..=last {
            self.survive_crash(index);
        }
        if !lacks_linux("the step with a full disk") {
            self.survive_full_disk(last);
        }
        self.survive_wrong_address(last);
        // Check that `last` has recovered: crash one of its peers, so that the group needs it.
        self.survive_crash(last - 1);
        for node in &mut self.nodes {
            node.kill();
        }
        for index in 0..=last {
            self.restart(index);
        }
        self.assert_serves();
        self.survive_lost_disk(last);
    }

    fn survive_crash(&mut self, index: usize) {
        self.wait_until_healthy();
        self.nodes[index].kill();
        // A new client needs the view service to find the primary.
        if self.nodes[index].role() != "serve viewservice" {
            self.assert_serves();
        }
        self.restart(index);
    }

    fn survive_full_disk(&mut self, index: usize) {
        if self.is_pb() {
            // A spare writes nothing, so leave only two servers.
            self.wait_until_healthy();
            self.nodes[index - 1].kill();
        }
        self.wait_until_healthy();
        let mut process = self.nodes[index].restarted.take().unwrap();
        limit_file_size(process.child.id(), 0);
        wait_until("the node fails to write", || {
            self.assert_serves();
            process.child.try_wait().unwrap().is_some()
        });
        assert_eq!(process.wait_for_exit().0, EXIT_STORAGE);
        self.restart(index);
        if self.is_pb() {
            self.restart(index - 1);
        }
    }

    /// Gives a node wrong addresses for all others, and then the right ones again.
    fn survive_wrong_address(&mut self, index: usize) {
        let (flag, variable) =
            if self.is_pb() { ("--view", "SYNOD_VIEW=") } else { ("--peers", "SYNOD_PEERS=") };
        let node = &self.nodes[index];
        let exported = self.variables.lines().find_map(|line| line.strip_prefix(variable));
        let right = node.flag(flag).or(exported).unwrap().to_owned();
        let wrong: Vec<_> = right
            .split(',')
            .map(|peer| match peer.split_once('=') {
                Some((id, _)) if Some(id) == node.flag("--id") => peer.to_owned(),
                Some((id, _)) => format!("{id}={WRONG_ADDR}"),
                None => WRONG_ADDR.to_owned(),
            })
            .collect();
        self.wait_until_healthy();
        let line = node.line.replace(&format!("{flag} {right}"), "");
        self.restart_with(index, &format!("{line} {flag} {}", wrong.join(",")));
        self.nodes[index].restarted.as_mut().unwrap().wait_for_output(WRONG_ADDR);
        self.assert_serves();
        self.restart(index);
    }

    /// Repeats a node's first start on an empty disk. A primary/backup store sends the node the
    /// state, while a Paxos group refuses the node.
    fn survive_lost_disk(&mut self, index: usize) {
        self.wait_until_healthy();
        let node = &mut self.manual.nodes[index];
        node.kill();
        fs::remove_dir_all(self.manual.dir.path().join(node.flag("--data").unwrap())).unwrap();
        let line = format!("{} --bootstrap", node.line);
        let process = BackgroundProcess::start(&mut self.command(&line));
        if self.is_pb() {
            self.nodes[index].restarted = Some(process);
            // Kill the other servers, so that the new disk holds the only copy.
            for other in 1..index {
                self.wait_until_healthy();
                self.nodes[other].kill();
            }
        } else {
            let (exit, output) = process.wait_for_exit();
            assert!(exit == EXIT_ENVIRONMENT && output.contains("must not vote"), "{output}");
        }
        self.assert_serves();
    }

    /// Loads keys, and checks that they survive all faults.
    fn survive_faults_with_load(&mut self) {
        let pairs = tsv_lines(100);
        fs::write(self.dir.path().join("pairs.tsv"), &pairs).unwrap();
        self.run("load pairs.tsv");
        self.survive_faults();
        let mut reader = BackgroundProcess::start(&mut self.command("shell"));
        let pairs = pairs.lines().filter_map(|line| line.split_once('\t'));
        let (gets, values): (String, String) =
            pairs.map(|(key, value)| (format!("get {key}\n"), format!("{value}\n"))).unzip();
        reader.send_input(&format!("{gets}quit\n"));
        assert_eq!(reader.wait_for_exit(), (0, values));
    }
}

fn append(store: &Deployment) -> usize {
    store.run("append counter x");
    store.run("get counter").len()
}

#[test]
fn single_group_survives_faults() {
    let mut store = Deployment::start(&["cluster"], 3, append);
    store.assert_printed("\ngood morning\n");
    store.survive_faults_with_load();
}

#[test]
#[ignore = "long"]
fn sharded_store_survives_faults() {
    // Enough keys that each transaction needs both groups.
    let mut store = Deployment::start(&["shards", "transfer"], 9, |store| {
        let steps: String = (0..12).map(|key| format!(" 'add counter/{key} 1'")).collect();
        let output = store.run(&format!("txn run{steps}"));
        let sums: BTreeSet<_> = output.lines().filter_map(|line| line.split('\t').nth(1)).collect();
        assert_eq!(sums.len(), 1, "{output}");
        sums.first().unwrap().parse().unwrap()
    });
    store.assert_printed("\ngood morning\n");
    store.assert_printed("account/ada\t95\naccount/bob\t5\n");
    store.survive_faults_with_load();
}

#[test]
#[ignore = "long"]
fn primary_and_backup_survive_faults() {
    let mut store = Deployment::start(&["pb"], 4, append);
    store.assert_printed("good morning, all\n");
    store.survive_faults_with_load();
}

#[test]
#[ignore = "long"]
fn lock_service_survives_faults() {
    let mut service = Deployment::start(&["locks"], 3, |service| {
        service.run("lock with printer -- printenv SYNOD_LOCK_TOKEN").parse().unwrap()
    });
    service.assert_printed("printing with token 1\n");
    service.assert_printed("the printer is busy\nlocks: 1,");
    service.survive_faults();
}
