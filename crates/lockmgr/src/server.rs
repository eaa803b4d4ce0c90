//! Runs one replica of a lock service.

use bytes::Bytes;
use futures_util::future::join_all;
use net::Bounds;
use paxosrsm::{
    Coded, Config, Refused,
    engine::{Engine, Neighbours},
    front::{self, Public},
    message::{Reply, Request},
    server::{Door, Group, Member, OpenError, open_all},
    storage::Storage,
};
use protocol::NodeId;

use crate::{
    Command, Locks, Rule, Terms, Why,
    message::{Answer, Entry, Query},
};

/// The most entries of the leader that are submitted at once.
const MAX_PROPOSALS: usize = 256;

impl Public for Locks {
    const SERVICE: &'static str = "lock";
    /// Many sessions may share a connection, each with a long poll.
    const BOUNDS: Bounds = Bounds { in_flight: 1_024, ..Bounds::CLIENT };

    /// Clients cannot expire sessions, or create owners that never expire.
    fn admit(_: Option<NodeId>, entry: &Bytes) -> Result<(), Refused> {
        let Some(Entry::Client(command)) = Entry::decode(entry) else {
            return Err(Refused::Malformed);
        };
        match command {
            Command::Open(Terms { lease: Some(_), .. })
            | Command::Acquire(_)
            | Command::Release(_)
            | Command::Cancel { why: Why::Asked, .. }
            | Command::Leave(_) => command.validate().map_err(|_| Refused::Malformed),
            _ => Err(Refused::Malformed),
        }
    }

    fn admit_query(_: Option<NodeId>, query: &Bytes) -> Result<(), Refused> {
        Query::decode(query).map(drop).ok_or(Refused::Malformed)
    }
}

/// Recovers and starts this node's replica. The service keeps the `rule` of its first leader.
///
/// # Errors
///
/// If the replica cannot be recovered, or its address is not available.
pub async fn open<E: Engine>(
    engine: E,
    config: Config,
    storage: Storage,
    neighbours: Neighbours,
    rule: Rule,
) -> Result<Group<E>, OpenError> {
    let log = storage.wal.clone();
    let groups = vec![(engine, storage, Locks::default())];
    let mount = |server, doors: &_| front::mount::<E, Locks>(server, doors, log);
    let (node, mut members) = open_all(groups, config, neighbours, mount).await?;
    let Member { door, mut notices, .. } = members.remove(0);
    let mut node = node.with(door.clone());
    node.tasks.spawn(async move {
        let mut entries = Vec::new();
        while notices.recv_many(&mut entries, MAX_PROPOSALS).await > 0 {
            join_all(entries.drain(..).map(|entry| propose::<E>(&door, entry, rule))).await;
        }
    });
    Ok(node)
}

/// Submits an entry of the leader, which repeats the entry if it is not applied.
async fn propose<E: Engine>(door: &Door<E>, entry: Bytes, rule: Rule) {
    let entry = match Entry::decode(&entry) {
        Some(Entry::NewEpoch(_)) => Entry::NewEpoch(rule).to_bytes(),
        _ => entry,
    };
    if let Ok(Reply::Done(done)) = door.request(None, Request::command(entry)).await {
        report(&done.bytes, rule);
    }
}

fn report(answer: &Bytes, configured: Rule) {
    match Answer::decode(answer) {
        Some(Answer::Policy(rule)) if rule != configured => {
            tracing::warn!("the policy stays {rule}, as at the first start, and not {configured}");
        }
        Some(Answer::Victims(victims)) => {
            for (session, deadlock) in victims {
                tracing::warn!("refused a request of session {session}: {deadlock}");
            }
        }
        _ => {}
    }
}
