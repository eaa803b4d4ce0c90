//! Checks the replication stream from primary to backup: stream agreement and bounded queues.
//!
//! Each view has its own stream of items: client operations and chunks of a state transfer. The
//! primary sends them in batches, called forwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
};

use pbservice::{
    ForwardBatch, OpNum, Replica, ServerRole, SessionId, State, StreamItem, TransferProgress,
    internals::{MAX_PENDING_BYTES, MAX_QUEUE_BYTES, MAX_QUEUE_ITEMS},
};
use protocol::{NodeId, SeqNum};
use simulator::{CheckResult, ClusterView, CodeProbes};
use viewservice::{ViewNum, ViewRole};

use super::is_last_chunk;
use crate::pb::node::Node;

/// A queue may exceed its limit by as much as one event adds.
const SLACK_ITEMS: u64 = 4;
const SLACK_BYTES: usize = 4 << 20;

/// What the checker remembers of an item.
#[derive(Clone, Copy, Debug, PartialEq)]
struct StreamEntry {
    hash: u64,
    /// The client request that the item applies, if any.
    request: Option<(SessionId, SeqNum)>,
}

impl StreamEntry {
    fn of(item: &StreamItem) -> Self {
        let mut hasher = DefaultHasher::new();
        item.hash(&mut hasher);
        let request = match item {
            StreamItem::Apply { session, seq, .. } => Some((*session, *seq)),
            _ => None,
        };
        Self { hash: hasher.finish(), request }
    }
}

/// The replication streams of all views.
#[derive(Debug, Default)]
pub(super) struct Streams {
    entries: BTreeMap<(ViewNum, OpNum), StreamEntry>,
    last_chunks: BTreeMap<ViewNum, OpNum>,
    /// The forwards that contained a chunk, by their first op number.
    chunk_forwards: BTreeSet<(ViewNum, OpNum)>,
    /// The total size of all forwarded items.
    pub(super) bytes: u64,
}

impl Streams {
    /// Records a forward and checks that it agrees with earlier forwards of the same op numbers.
    pub(super) fn check_forward(
        &mut self,
        forward: &ForwardBatch,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let view = forward.view;
        for (op_num, item) in (forward.first.0..).map(OpNum).zip(&forward.items) {
            self.bytes += item.size() as u64;
            let entry = StreamEntry::of(item);
            let first_entry = *self.entries.entry((view, op_num)).or_insert(entry);
            if entry != first_entry {
                return Err(format!("stream agreement: {op_num:?} of view {view} became {item:?}"));
            }
            if is_last_chunk(item) {
                self.last_chunks.insert(view, op_num);
            }
        }

        if forward.items.iter().any(StreamItem::is_chunk)
            && !self.chunk_forwards.insert((view, forward.first))
        {
            probes.hit("state transfer resumed");
        }
        Ok(())
    }

    /// Returns the op number of the final chunk of this view's state transfer, once it was sent.
    pub(super) fn last_chunk(&self, view: ViewNum) -> Option<OpNum> {
        self.last_chunks.get(&view).copied()
    }

    /// Returns the last client request at or before op number `upto`.
    pub(super) fn last_request(&self, view: ViewNum, upto: OpNum) -> Option<(SessionId, SeqNum)> {
        let before = self.entries.range((view, OpNum(0))..=(view, upto));
        before.rev().find_map(|(_, entry)| entry.request)
    }
}

pub(super) fn check_queue_bounds(node: NodeId, server: &Replica) -> CheckResult {
    let items = server.last_op_num().0 - server.confirmed_op_num().0;
    let queued = server.memory_bytes() - server.state().bytes();
    if items > MAX_QUEUE_ITEMS as u64 + SLACK_ITEMS {
        return Err(format!("bounded queues: {node} has {items} items queued"));
    }
    if queued > MAX_QUEUE_BYTES + MAX_PENDING_BYTES + SLACK_BYTES {
        return Err(format!("bounded queues: {node} has {queued} bytes queued"));
    }
    Ok(())
}

/// Compares `server` with its primary or backup, if both are in the same view.
pub(super) fn check_pair_agrees(
    node: NodeId,
    server: &Replica,
    nodes: &ClusterView<'_, Node>,
) -> CheckResult {
    let Some(member) = server.member() else { return Ok(()) };
    let view = server.view();
    let partner = match view.role(member) {
        ViewRole::Primary => &view.backup,
        ViewRole::Backup => &view.primary,
        ViewRole::Idle => return Ok(()),
    };
    let Some(partner) = partner.as_ref().map(|server| server.member) else { return Ok(()) };
    let Some(Node::Server(peer)) = nodes.core(partner.node) else { return Ok(()) };
    if peer.member() != Some(partner) || peer.view().number != view.number {
        return Ok(());
    }

    let (primary, backup) =
        if view.role(member) == ViewRole::Primary { (server, &**peer) } else { (&**peer, server) };
    if matches!(primary.role(), ServerRole::Deposed) {
        return Ok(());
    }

    let at_primary = primary.last_op_num();
    let at_backup = backup.last_op_num();
    if at_backup > at_primary {
        return Err(format!(
            "stream agreement: in view {} the backup has {at_backup:?}, the primary {at_primary:?}",
            view.number
        ));
    }
    if at_backup < at_primary || at_backup == OpNum(0) {
        return Ok(());
    }
    check_states_match(primary.state(), backup.state()).map_err(|reason| {
        format!(
            "stream agreement: at {at_primary:?} of view {}, seen at {node}, {reason}",
            view.number
        )
    })
}

/// Checks that the backup's state equals the transferred part of the primary's state.
fn check_states_match(primary: &State, backup: &State) -> CheckResult {
    if backup.is_complete() {
        if primary == backup {
            return Ok(());
        }
        return Err(format!(
            "the backup differs from the primary\n{}",
            simulator::difference(backup, primary)
        ));
    }

    let upto = match backup.progress() {
        TransferProgress::Keys(upto) => Some(upto),
        TransferProgress::Sessions(_) | TransferProgress::Complete => None,
    };
    let transferred: Vec<_> =
        primary.iter().take_while(|(key, _)| upto.is_none_or(|upto| *key < upto)).collect();
    let received: Vec<_> = backup.iter().collect();
    if received == transferred {
        return Ok(());
    }
    let difference = simulator::difference(&received, &transferred);
    Err(format!("the transferred part differs\n{difference}"))
}
