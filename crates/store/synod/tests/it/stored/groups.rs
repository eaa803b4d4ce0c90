//! What no command does with a group: it takes snapshots, repeats a request, and replays one replica.
//!
//! The three replicas of a group store the same state in three forms. The first has a snapshot of the
//! first part of the writes, and the second part in its log. The second has all in a snapshot. The
//! third has all in its log.

use std::{fs, sync::Arc};

use bytes::Bytes;
use net::TcpNetwork;
use paxosrsm::{
    Codec, SeqNum, Slot, StateMachine,
    client::{Connections, RetryingClient},
    sessions,
};
use protocol::{Gid, NodeId};
use serde_json::json;

use super::{answers::Answers, site::Site};
use crate::harness::TIMEOUT;

/// The names of the writes before and after the snapshot of the first replica.
pub(super) const PARTS: [&str; 2] = ["early", "late"];

/// A client of the three replicas of a group.
pub(super) struct Group {
    name: String,
    pub(super) nodes: [u16; 3],
    connections: Connections<()>,
}

impl Group {
    pub(super) fn new<V: StateMachine>(site: &Site, name: &str, gid: Gid, nodes: [u16; 3]) -> Self {
        let connections = Connections::<V>::new(Arc::new(TcpNetwork), [].into(), 1)
            .to_group(gid, &site.members(&nodes).0)
            .untyped();
        Self { name: name.to_owned(), nodes, connections }
    }

    fn client(&self) -> RetryingClient {
        RetryingClient::new(self.connections.clone(), 1)
    }

    pub(super) async fn submit(&self, command: Bytes) -> Bytes {
        self.client().submit_without_session(command, TIMEOUT).await.unwrap()
    }

    pub(super) async fn query<R: Codec>(&self, query: impl Codec) -> R {
        R::decode(&self.client().query(query.to_bytes(), TIMEOUT).await.unwrap()).unwrap()
    }

    /// Opens a session, and returns `command` as its first request.
    pub(super) async fn in_new_session<C: Codec>(&self, command: C) -> Bytes {
        let register = sessions::Command::<C>::Register { nonce: 7 };
        let response = sessions::Response::<()>::decode(&self.submit(register.to_bytes()).await);
        let Some(sessions::Response::Registered(client)) = response else { panic!("{response:?}") };
        sessions::Command::Execute { client, seq: SeqNum(1), command }.to_bytes()
    }

    /// Submits a request, and keeps it and its response in the fixture for [`retry`](Self::retry).
    pub(super) async fn submit_and_keep(&self, site: &Site, name: &str, request: Bytes) {
        fs::write(site.path(&format!("{name}.request")), &request).unwrap();
        fs::write(site.path(&format!("{name}.response")), self.submit(request).await).unwrap();
    }

    /// Repeats a kept request, and asserts that it gets its first response.
    pub(super) async fn retry(&self, site: &Site, name: &str) {
        let read = |suffix| Bytes::from(fs::read(site.path(&format!("{name}.{suffix}"))).unwrap());
        assert_eq!(self.submit(read("request")).await, read("response"), "the retry of {name}");
    }

    /// Lets the replica that is to hold `part` in a snapshot save all that the group has applied.
    pub(super) async fn snapshot_after(&self, site: &mut Site, part: &str) {
        let mut applied = Slot::default();
        for node in self.nodes.map(NodeId) {
            let status = async |_: &Site| self.connections.status(node).await.ok();
            applied = applied.max(site.until("a replica answers", status).await.replica.applied);
        }

        // The other replicas must have these entries too, since the nodes may be killed next.
        for node in self.nodes.map(NodeId) {
            site.until("a replica has caught up", async |_| {
                let status = self.connections.status(node).await.ok();
                status.filter(|status| status.replica.applied >= applied)
            })
            .await;
        }

        let node = NodeId(self.nodes[PARTS.iter().position(|known| *known == part).unwrap()]);
        let snapshot = async |_: &Site| self.connections.snapshot(node, applied).await.ok()?;
        site.until("the snapshot is durable", snapshot).await;
    }
}

/// Starts each replica without its peers, and adds the hashes of what it has recovered.
///
/// Without a majority, a replica applies what its log knows to be committed, and then stays as it is.
/// Replicas of two releases compare these hashes, which cover each command, each response and the state.
pub(super) async fn replay_each_replica(site: &mut Site, groups: &[Group], answers: &mut Answers) {
    for position in 0..3 {
        let mut nodes: Vec<_> = groups.iter().map(|group| group.nodes[position]).collect();
        nodes.sort_unstable();
        nodes.dedup();
        site.start(&nodes);

        for group in groups {
            let node = NodeId(group.nodes[position]);
            let replayed = async |_: &Site| {
                let replica = group.connections.status(node).await.ok()?.replica;
                let digest = group.connections.digest(node).await.ok()?;
                let members = group.connections.members(node).await.ok()?;
                let is_complete = replica.applied >= replica.consensus.committed;
                is_complete.then_some((replica, digest, members))
            };
            let (replica, digest, members) = site.until("a log is replayed", replayed).await;

            let name = format!("{} on node {}", group.name, node.0);
            assert_eq!(replica.snapshot.0 > 0, position < PARTS.len(), "the snapshot of {name}");
            let answer = json!({
                "snapshot": replica.snapshot.0,
                "applied": replica.applied.0,
                "responses": format!("{:016x}", replica.applied_hash),
                "state": format!("{:016x}", digest.state_hash),
                "membership": members.number,
                "members": members.addrs.keys().map(|member| member.0).collect::<Vec<_>>(),
            });
            answers.add(&format!("replay of {name}"), answer);
        }
        site.kill(&nodes);
    }
}
