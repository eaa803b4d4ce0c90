//! A node stops at a committed command that it cannot decode, and does not blame its disk.

use std::path::Path;

use paxosrsm::{NodeId, Server, Service, state_machine::Raw};
use process_cluster::Topology;
use serde::{Deserialize, Serialize};

use crate::harness::{BackgroundProcess, EXIT_ENVIRONMENT, NODES, TestCluster};

/// A later version of any service: it accepts all bytes as a command.
#[derive(Clone, Serialize, Deserialize)]
struct LaterVersion;

impl Service for LaterVersion {
    type Command = Raw;
    type Response = ();
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, _: Raw) {}

    fn query(&self, (): ()) {}
}

/// Commits a command that no service knows, in the group whose only replica is in `dir`.
#[tokio::main(flavor = "current_thread")]
async fn commit_unknown_command(dir: &Path) {
    let builder = Server::builder(NodeId(1), "1=127.0.0.1:0".parse().unwrap());
    let server = builder.data(dir).start(LaterVersion).await.unwrap();
    server.client().submit(Raw(vec![200].into())).await.unwrap();
    server.shutdown().await.unwrap();
}

#[test]
fn node_names_the_command_that_it_cannot_decode() {
    for (line, first_flags, replica) in [
        ("serve kvpaxos --data node --id 1 --peers 1=", "--bootstrap", "node"),
        ("start --data node --http off --listen ", "", "node/shardmaster"),
    ] {
        let host = TestCluster::unstarted(Topology::Kv);
        let addr = host.addr(NODES[0]);
        let start =
            |flags| BackgroundProcess::start(&mut host.command(&format!("{line}{addr} {flags}")));
        let first_run = start(first_flags);
        host.run_ok(&format!("put k v --addr {addr} --timeout 60s"));
        drop(first_run);

        commit_unknown_command(&host.dir.path().join(replica));
        let (exit, output) = start("").wait_for_exit();
        let error = output.lines().last().unwrap();
        assert!(error.contains("cannot decode the committed command at index"), "{output}");
        assert!(error.ends_with("run a version that knows the command"), "{output}");
        assert_eq!(exit, EXIT_ENVIRONMENT, "{output}");
    }
}
