//! Nodes that join a running group, and nodes that a group removes.

use std::{sync::Arc, time::Duration};

use net::{Addr, ConnectionLimits, Identity, PeerTransport, Peers, PeersConfig, TcpNetwork};
use paxos::MembershipChange;
use paxosrsm::{
    ServiceReply,
    consensus::Status,
    message::{Never, Reply, Request},
};
use protocol::{Gid, NodeId};
use testbed::{Topology, free_addresses};

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_USAGE, NODES, TestCluster, assert_fails, command,
    stdout, wait_until,
};

/// One replica, reached through the service of its clients.
struct Replica {
    service: &'static str,
    group: Gid,
    node: NodeId,
    addr: Addr,
}

impl Replica {
    fn call(&self, request: Request<Never>) -> Option<ServiceReply> {
        let config = PeersConfig {
            identity: Identity::client(),
            service: self.service.to_owned(),
            addrs: [(self.node, self.addr.clone())].into(),
            limits: ConnectionLimits::CLIENT,
            call_timeout: |_| Duration::from_secs(5),
            seed: 1,
        };
        let call = async {
            Peers::new(Arc::new(TcpNetwork), config).call(self.node, (self.group, request)).await
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(call).ok()
    }

    fn status(&self) -> Option<Status> {
        let Reply::Status(status) = self.call(Request::Status)? else { return None };
        Some(status.replica.consensus)
    }

    /// Makes the change that follows the membership `expected`.
    fn change(&self, expected: u64, change: MembershipChange) {
        wait_until("the change is chosen", || {
            self.call(Request::ChangeMembership { expected, change: change.clone() });
            let known = self.status().and_then(|status| status.membership);
            known.is_some_and(|membership| membership.number > expected)
        });
    }

    /// Adds `new` to a group that has never changed, and makes it a voter.
    fn add(&self, new: &Self) {
        let member = || new.status()?.member;
        wait_until("the new node reports its disk", || member().is_some());
        self.change(0, MembershipChange::AddLearner(new.node, member().unwrap()));
        self.change(1, MembershipChange::Promote(new.node));
    }
}

fn replica(store: &TestCluster, service: &'static str, group: u32, id: u16) -> Replica {
    Replica { service, group: Gid(group), node: NodeId(id), addr: store.addr(NodeId(id)).clone() }
}

/// Starts a node with no flag but `--data`.
fn restart(store: &TestCluster, service: &str, id: u16) -> BackgroundProcess {
    let data = store.data_dir(NodeId(id));
    BackgroundProcess::start(&mut command(&format!("{service} --data {data:?}")))
}

#[test]
fn node_joins_through_one_member_and_a_removed_node_exits() {
    let (mut store, n4) = (TestCluster::kv(), NodeId(4));
    store.run_ok("put k v");
    let (old, addr) = (replica(&store, "kv", 0, 1), free_addresses(4..=4).unwrap().0[&n4].clone());
    let line = format!("serve kvpaxos --id 4 --data node-4 --bootstrap --join --peers 4={addr}");
    assert_fails(&store.run(&line), EXIT_USAGE, "--join needs a member");
    BackgroundProcess::start(&mut store.command(&format!("{line},1={}", old.addr)))
        .wait_for_output("waits for `synod member add`");
    let _new = restart(&store, "serve kvpaxos", 4);
    old.add(&Replica { node: n4, addr: addr.clone(), ..old });
    old.change(2, MembershipChange::Remove(NODES[2]));

    assert_eq!(store.wait_for_exit(NODES[2]), Some(0));
    assert!(store.log(NODES[2]).contains("this node was removed"), "{}", store.log(NODES[2]));
    let status = || stdout(&store.run(&format!("status --addr {addr}")));
    wait_until("a client finds the members", || status().contains("3 of 3 nodes up"));
    // The majority now needs node 4, which has had only the address of node 1 from its flags.
    store.kill(NODES[0]).unwrap();
    assert_eq!(store.run_ok(&format!("get k --addr 4={addr}")), "v");

    store.kill(NODES[1]).unwrap();
    let (code, output) = restart(&store, "serve kvpaxos", 3).wait_for_exit();
    assert!(code == 0 && output.contains("this node was removed"), "{output}");
}

#[test]
fn node_that_joins_with_the_id_of_a_member_is_refused() {
    let mut store = TestCluster::kv();
    store.kill(NODES[2]).unwrap();
    let line = "serve kvpaxos --id 3 --data new --bootstrap --join";
    let (code, output) = BackgroundProcess::start(&mut store.command(line)).wait_for_exit();
    assert!(code == EXIT_ENVIRONMENT && output.contains("an unused --id"), "{output}");
}

#[test]
fn shard_node_gains_and_loses_a_group() {
    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    let [own, other] = [1, 2].map(|gid| store.members(Gid(gid)).0.into_keys().next().unwrap());
    let data = store.data_dir(own);
    let [first, joined] = [1, 2].map(|gid| replica(&store, "shards", gid, own.0));
    let second = replica(&store, "shards", 2, other.0);
    wait_until("group 1 is founded", || first.status().is_some_and(|it| it.membership.is_some()));
    store.kill(own).unwrap();
    let start = |flags| command(&format!("serve shardkv --data {data:?} {flags}"));
    assert_fails(&start("--groups 1,2 --join 3").output().unwrap(), EXIT_USAGE, "group 3");
    let node = BackgroundProcess::start(&mut start("--groups 1,2 --join 2"));
    second.add(&joined);
    drop(node);

    let mut node = restart(&store, "serve shardkv", own.0);
    let knows_leader = |replica: &Replica| replica.status().is_some_and(|it| it.leader.is_some());
    wait_until("both replicas serve", || knows_leader(&first) && knows_leader(&joined));
    second.change(2, MembershipChange::Remove(own));
    node.wait_for_output("was removed from its group");
    wait_until("only group 1 is left", || joined.status().is_none() && knows_leader(&first));
    drop(node);
    for flags in ["", "--groups 1"] {
        let _node = BackgroundProcess::start(&mut start(flags));
        wait_until("only group 1 starts", || knows_leader(&first));
        assert_eq!(joined.status(), None);
    }
    store.run_ok(&format!("wal verify {data:?}"));
}

#[test]
fn new_node_says_whom_it_waits_for_and_services_do_not_found_a_group_together() {
    let mut store = TestCluster::unstarted(Topology::Kv);
    NODES[..2].iter().for_each(|node| store.start(*node).unwrap());
    let cause = format!("waits for {} (Connection refused", store.addr(NODES[2]));
    wait_until("the node names the cause", || store.log(NODES[0]).contains(&cause));
    assert_fails(&store.run("get k --timeout 500ms"), EXIT_ENVIRONMENT, &cause);

    let mut other = BackgroundProcess::start(
        &mut store.command("serve shardmaster --id 3 --data m --bootstrap"),
    );
    other.wait_for_output("it starts as `synod serve kvpaxos");
    drop(other);
    store.start(NODES[2]).unwrap();
    store.run_ok("put k v");
}
