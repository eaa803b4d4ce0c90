//! Hands the leadership over before a node shuts down.

use std::time::Duration;

use futures_util::future::join_all;
use net::Inbox;

use crate::{
    consensus::{Role, Status},
    message::{Reply, Request},
};

/// How often a replica that has resigned is asked whether it has a successor.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A voter that has been silent for longer is not waited for. A leader calls it every 100 ms.
const MAX_SILENCE: Duration = Duration::from_millis(500);

/// Makes all replicas resign, and returns once none of them is needed as a leader.
pub(crate) async fn run<Q, R>(handles: Vec<Inbox<Request<Q>, Reply<R>>>) {
    join_all(handles.iter().map(resign)).await;
}

/// Returns `None` if the replica has stopped.
async fn resign<Q, R>(handle: &Inbox<Request<Q>, Reply<R>>) -> Option<()> {
    let status = async || match handle.request(None, Request::Status).await {
        Ok(Reply::Status(status)) => Some(status.replica),
        _ => None,
    };

    // The first status may miss an election that is just won, and the second a quick transfer.
    let role_before = status().await?.consensus.role;
    handle.request(None, Request::Resign).await.ok()?;
    let was_follower = role_before == Role::Follower;
    if was_follower && status().await?.consensus.role == Role::Follower {
        return Some(());
    }

    // Stepping down is not enough: the successor may need this replica's promise.
    loop {
        let replica = status().await?;
        let consensus = replica.consensus;
        let has_successor = consensus.leader.is_some_and(|leader| leader != replica.me);
        let is_irreplaceable = consensus.role == Role::Leader && !can_be_replaced(&consensus);
        if has_successor || is_irreplaceable {
            return Some(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the voters that a leader hears from are a majority without it.
fn can_be_replaced(leader: &Status) -> bool {
    let is_up = |node| {
        let peer = leader.peers.iter().find(|peer| peer.node == node);
        peer.and_then(|peer| peer.last_contact).is_some_and(|silence| silence < MAX_SILENCE)
    };
    leader.membership.as_ref().is_some_and(|membership| membership.is_quorum(is_up))
}
