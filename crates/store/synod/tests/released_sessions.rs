//! The sessions that the pages of 0.1.0 document, with today's binary.
//!
//! `cargo xtask upgrade programs` runs these tests, after it has applied the changelog's upgrade steps to
//! the pages. The tests in `it` run today's pages, so their sessions may change. Those here never do.

#![allow(dead_code, reason = "these tests use a part of the modules of `it`")]

#[path = "it/chapter.rs"]
mod chapter;
#[path = "it/harness.rs"]
mod harness;
#[path = "it/manual.rs"]
mod manual;

use std::{env, fs, path::Path};

use harness::{MAX_OUTAGE, assert_ok, command, tempdir};
use manual::Manual;

/// The environment variable that names the root of the release's sources.
const RELEASE_VARIABLE: &str = "XTASK_RELEASE";

const MACHINES: [&str; 6] = ["db1", "db2", "db3", "db4", "db5", "db6"];

/// Returns the text of a page of the release.
fn page(path: &str) -> String {
    let root = env::var(RELEASE_VARIABLE).expect("`cargo xtask upgrade programs` runs this test");
    fs::read_to_string(Path::new(&root).join(path)).unwrap()
}

mod readme {
    use super::{Manual, page};

    #[test]
    fn one_node_starts() {
        let mut manual = Manual::with_pages(page("README.md"));
        // The default port may be in use on this machine.
        manual.variables = manual.with_free_addresses("SYNOD_LISTEN=db1:7001\nSYNOD_ADDR=db1:7001");
        manual.run_session("one node", 1);
        assert_eq!(manual.run("get greeting"), "hello");
    }

    #[test]
    fn three_machines_start() {
        let mut manual = Manual::with_pages(page("README.md"));
        manual.variables = manual.with_free_addresses("SYNOD_ADDR=db1:7001");
        manual.run_session("three machines", 3);
        manual.run("put greeting hello");
        manual.wait_for_layout(&["db1", "db2", "db3"], 1);
    }
}

mod operations {
    use super::{MACHINES, Manual, page};

    fn start_store() -> Manual {
        let mut manual = Manual::with_pages(page("docs/guides/operations.md"));
        manual.run_session("first nodes", 3);
        manual.wait_for_verdict("healthy");
        manual
    }

    #[track_caller]
    fn assert_store_is_on(manual: &mut Manual, machines: &[&str]) {
        manual.wait_for_layout(machines, 1);
        assert_eq!(manual.run("get greeting"), "good morning");
    }

    #[test]
    fn nodes_restart_and_a_dead_one_is_replaced() {
        let mut manual = start_store();
        let restarts = manual.run_session("restart the nodes", 0);
        assert_eq!(restarts.matches("systemctl restart").count(), 3, "{restarts}");

        manual.lose_machine("db3");
        manual.run_session("replace a node", 1);
        assert_store_is_on(&mut manual, &["db1", "db2", "db4"]);
    }

    #[test]
    fn store_moves_to_new_machines() {
        let mut manual = start_store();
        manual.run_session("move the nodes", 3);
        assert_store_is_on(&mut manual, &MACHINES[3..]);
    }

    #[test]
    fn store_grows_and_shrinks() {
        let mut manual = start_store();
        manual.run_session("add nodes", 3);
        manual.wait_for_layout(&MACHINES, 2);
        manual.run_session("remove nodes", 0);
        assert_store_is_on(&mut manual, &MACHINES[..3]);
    }

    #[test]
    fn store_recovers_from_a_lost_majority() {
        let mut manual = start_store();
        manual.lose_machine("db1");
        // This write needs db3, which then has all earlier ones too.
        manual.run("put last write");
        manual.lose_machine("db2");
        manual.node_on("db3").kill();

        manual.run_session("recover a node", 3);
        assert_store_is_on(&mut manual, &MACHINES[..3]);
    }
}

mod serve {
    use super::{Manual, page};

    fn start(session: &str, new_nodes: usize) -> Manual {
        let mut manual = Manual::with_pages(page("docs/guides/serve.md"));
        manual.run_session(session, new_nodes);
        manual
    }

    #[test]
    fn single_group_serves() {
        start("cluster", 3).assert_printed("\ngood morning\n");
    }

    #[test]
    fn sharded_store_transfers_and_replaces_a_lost_group() {
        let mut manual = start("shards", 9);
        manual.assert_printed("\ngood morning\n");
        manual.run_session("transfer", 0);
        manual.assert_printed("account/ada\t95\naccount/bob\t5\n");

        for id in 11..=13 {
            manual.node(id).kill();
        }
        manual.run_session("lost group", 3);
        manual.wait_for_verdict("healthy");
    }

    #[test]
    fn lock_service_serves() {
        let manual = start("locks", 3);
        manual.assert_printed("printing with token 1\n");
        manual.assert_printed("the printer is busy\nlocks: 1,");
    }

    #[test]
    fn primary_and_backup_serve() {
        start("pb", 4).assert_printed("good morning, all\n");
    }
}

mod chapters {
    use super::{chapter::run_chapter, page};

    /// Makes a test of each chapter, whose block starts this many nodes.
    macro_rules! chapters {
        ($($name:ident: $nodes:literal,)*) => {$(
            #[test]
            fn $name() {
                run_chapter(&page(concat!("docs/layers/", stringify!($name), ".md")), $nodes);
            }
        )*};
    }

    chapters! {
        foundations: 1,
        viewservice: 4,
        pbservice: 4,
        wal: 3,
        paxos: 3,
        paxosrsm: 4,
        kvpaxos: 3,
        shardmaster: 6,
        shardkv: 7,
        lockmgr: 3,
        txn2pc: 7,
    }
}

/// These two sessions show one command and its report. The command must pass, but may report in other words.
mod demos {
    use super::{MAX_OUTAGE, assert_ok, command, page, tempdir};

    #[track_caller]
    fn run_demo(path: &str, session: &str) {
        let page = page(path);
        let (_, rest) = page.split_once(&format!("<!-- session: {session} -->")).unwrap();
        let line = rest.lines().find_map(|line| line.strip_prefix("$ synod ")).unwrap();

        // The run is made short and light, because it shares the machine with the other sessions.
        let line = format!("{line} --clients 2 --pause 200ms --max-outage {MAX_OUTAGE:?}");
        let dir = tempdir();
        assert_ok(&command(&line).current_dir(&dir).env("TMPDIR", dir.path()).output().unwrap());
    }

    #[test]
    fn sharded_store_passes() {
        run_demo("docs/reference/tools.md", "demo");
    }

    #[test]
    fn primary_and_backup_pass() {
        run_demo("docs/guides/serve.md", "demo pb");
    }
}
