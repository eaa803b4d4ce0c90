//! Requests and snapshots of a single replica, driven without I/O.

use bytes::Bytes;
use paxosrsm::{
    ClientId, Codec, Config, Consensus, Index, Replica, RequestError, Restored, SeqNum, Sessions,
    SingleNode, StateMachine,
    conformance::CommandRecorder,
    message::{ChunkRequest, Output, Reply, Request, SnapshotReply},
    sessions::Command,
    single_node::SingleNodeRequest,
};
use protocol::{Lsn, NodeId, RawNode, Time};
use sim::Driver;

const ME: NodeId = NodeId(1);

// Snapshot thresholds, in bytes.
const NO_SNAPSHOTS: u64 = u64::MAX;
const SNAPSHOT_AT_ONCE: u64 = 1;

type Node<M = CommandRecorder> = Driver<Replica<SingleNode, M>>;

fn start<M: StateMachine>(machine: M, snapshot_bytes: u64) -> Node<M> {
    let single_node = SingleNode::recover(ME, Index(0), []).expect("an empty log");
    let config = Config { me: ME, snapshot_bytes };
    let replica = Replica::new(config, single_node, Restored::initial(machine));
    let mut node = Driver::new(RawNode::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO);
    node
}

/// Sends a request, syncs the log, and returns the reply. Discards `Applied` outputs.
fn call(node: &mut Node, request: Request<SingleNodeRequest>) -> Option<Reply<paxos::Reply>> {
    let reply = node.call(None, request);
    node.outputs.retain(|output| !matches!(output, Output::Applied { .. }));
    reply
}

fn submit(node: &mut Node, command: &'static str) {
    assert!(matches!(call(node, Request::command(command.into())), Some(Reply::Done(_))));
}

/// Removes the replica's last output, and returns its snapshot if it is a `SaveSnapshot`.
fn take_pending_snapshot(node: &mut Node) -> Option<(Index, Bytes)> {
    let Output::SaveSnapshot { upto, snapshot } = node.outputs.pop()? else { return None };
    Some((upto, Bytes::from(snapshot.into_bytes())))
}

#[test]
fn duplicate_request_is_answered_without_log_record() {
    let mut node = start(Sessions::new(CommandRecorder::default()), NO_SNAPSHOTS);
    node.call(None, Request::command(Command::<u64>::Register.to_bytes()));
    let command =
        Command::Execute { client: ClientId(1), seq: SeqNum(1), command: 7u64 }.to_bytes();
    let first = node.call(None, Request::command(command.clone()));
    assert!(matches!(first, Some(Reply::Done(_))));
    assert_eq!(node.call(None, Request::command(command)), first);
    assert_eq!(node.records.len(), 2);
    let undecodable = node.call(None, Request::command(Bytes::from("?")));
    assert_eq!(undecodable, Some(Reply::Error(RequestError::Malformed)));
}

pub(super) fn sample_snapshot() -> Bytes {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    take_pending_snapshot(&mut node).expect("the threshold is one byte").1
}

#[test]
fn corrupted_or_truncated_snapshot_is_rejected() {
    let snapshot = sample_snapshot();
    let restored = Restored::<CommandRecorder>::from_snapshot(&snapshot).expect("a valid snapshot");
    assert_eq!((restored.applied, restored.machine.0.len()), (Index(1), 1));
    assert_eq!(restored.size, snapshot.len() as u64);
    for bit in 0..snapshot.len() * 8 {
        let mut corrupted = snapshot.to_vec();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        assert!(
            Restored::<CommandRecorder>::from_snapshot(&Bytes::from(corrupted)).is_none(),
            "bit {bit}"
        );
    }
    for cut in 0..snapshot.len() {
        assert!(
            Restored::<CommandRecorder>::from_snapshot(&snapshot.slice(..cut)).is_none(),
            "prefix of {cut} bytes"
        );
    }
}

#[test]
fn snapshots_continue_after_failed_write() {
    let mut node = start(CommandRecorder::default(), 10);
    submit(&mut node, "well above the byte threshold");
    let (upto, _) = take_pending_snapshot(&mut node).expect("the threshold was reached");
    submit(&mut node, "well above the byte threshold");
    assert!(take_pending_snapshot(&mut node).is_none(), "a write is in progress");
    call(&mut node, Request::SnapshotSaved { upto, is_durable: false });
    assert_eq!(node.core().consensus().status().floor, Index(0), "the log is not truncated");
    submit(&mut node, "well above the byte threshold");
    let (upto, _) = take_pending_snapshot(&mut node).expect("the next snapshot is due");
    call(&mut node, Request::SnapshotSaved { upto, is_durable: true });
    assert_eq!(node.core().consensus().status().floor, Index(3));
}

#[test]
fn stale_snapshot_ack_is_ignored() {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    submit(&mut node, "b");
    call(&mut node, Request::SnapshotSaved { upto: Index(1), is_durable: true });
    let reply = call(&mut node, Request::SnapshotSaved { upto: Index(1), is_durable: true });
    assert_eq!(reply, Some(Reply::Error(RequestError::Busy)));
    assert_eq!(node.core().consensus().status().floor, Index(1));
}

/// The snapshot covers the requested index, and a repeated request does not start a second one.
#[test]
fn snapshot_is_taken_on_request() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let request_snapshot = |node: &mut Node, covering| {
        let reply = call(node, Request::Snapshot { covering: Index(covering) });
        match reply {
            Some(Reply::Snapshot(SnapshotReply(upto))) => upto,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(request_snapshot(&mut node, 0), Some(Index(0)), "index 0 needs no snapshot");
    submit(&mut node, "a");
    submit(&mut node, "b");
    assert_eq!(request_snapshot(&mut node, 3), None);
    assert!(node.outputs.is_empty(), "no snapshot starts for unapplied entries");
    assert_eq!(request_snapshot(&mut node, 1), None);
    assert_eq!(request_snapshot(&mut node, 2), None);
    assert_eq!(node.outputs.len(), 1, "only one snapshot starts");
    let (upto, snapshot) = take_pending_snapshot(&mut node).expect("a snapshot was requested");
    let restored = Restored::<CommandRecorder>::from_snapshot(&snapshot).expect("a valid snapshot");
    assert_eq!((upto, restored.applied), (Index(2), Index(2)), "all applied entries are included");
    call(&mut node, Request::SnapshotSaved { upto, is_durable: false });
    assert_eq!(request_snapshot(&mut node, 2), None);
    let (upto, _) = take_pending_snapshot(&mut node).expect("a failed write is retried");
    call(&mut node, Request::SnapshotSaved { upto, is_durable: true });
    assert_eq!(request_snapshot(&mut node, 2), Some(Index(2)));
    assert_eq!(request_snapshot(&mut node, 1), Some(Index(2)));
    assert!(node.outputs.is_empty(), "the existing snapshot is reused");
    assert_eq!(node.core().consensus().status().floor, Index(2), "the log is truncated");
}

/// Requests for an unknown snapshot, or beyond the limit, cause no disk read.
#[test]
fn concurrent_chunk_loads_are_bounded() {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    call(&mut node, Request::SnapshotSaved { upto: Index(1), is_durable: true });
    node.outputs.clear();
    let is_unavailable = |node: &mut Node, upto| {
        let reply = call(node, Request::Chunk(ChunkRequest { upto, offset: 0 }));
        matches!(reply, Some(Reply::Chunk(chunk)) if chunk.total == 0)
    };
    assert!(is_unavailable(&mut node, Index(7)));
    assert!(node.outputs.is_empty());
    for request in 0..16 {
        assert!(!is_unavailable(&mut node, Index(1)), "request {request} waits for the disk");
    }
    assert!(is_unavailable(&mut node, Index(1)), "request 17 exceeds the limit");
    let Some(Output::LoadChunk { load_id, .. }) = node.outputs.pop() else {
        panic!("expected a chunk load")
    };
    call(&mut node, Request::ChunkLoaded { load_id, chunk: None });
    assert!(!is_unavailable(&mut node, Index(1)), "a finished load frees capacity");
    // An unknown load id is ignored.
    call(&mut node, Request::ChunkLoaded { load_id: 99, chunk: None });
}

#[test]
fn replica_keeps_serving_after_oversized_command() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let huge = Bytes::from(vec![0; paxosrsm::single_node::MAX_COMMAND + 1]);
    let reply = call(&mut node, Request::command(huge.clone()));
    assert_eq!(reply, Some(Reply::Error(RequestError::TooLarge)));
    assert_eq!(node.records.len(), 0, "nothing was logged");
    call(&mut node, Request::command(huge.slice(1..)));
    let reply = call(&mut node, Request::query(Bytes::new()));
    assert!(matches!(reply, Some(Reply::Done(_))));
}

/// The threshold grows with the snapshot size, so a thousand commands cause about ten snapshots.
#[test]
fn snapshots_become_rarer_as_state_grows() {
    let mut node = start(CommandRecorder::default(), 10);
    let mut taken = 0;
    for _ in 0..1000 {
        submit(&mut node, "0123456789");
        if let Some((upto, _)) = take_pending_snapshot(&mut node) {
            taken += 1;
            call(&mut node, Request::SnapshotSaved { upto, is_durable: true });
        }
    }
    assert!((5..=20).contains(&taken), "{taken} snapshots for a thousand commands");
}
