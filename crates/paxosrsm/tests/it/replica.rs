//! Requests and snapshots of a single replica, driven without I/O.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Codec, Metered, RequestError, SeqNum, Slot,
    conformance::CommandRecorder,
    consensus::{Consensus, Stop},
    core::{Config, Replica},
    message::{Never, Output, Reply, Request, SnapshotReply},
    sessions::{Command, Sessions},
    single_node::{SingleNode, SingleNodeRecord},
    snapshot::{ChunkRequest, Job, JobResult, LoadedChunk, Restored, to_file},
};
use protocol::{DiskHealth, DurableCore, Lsn, NodeId, Time};
use simulator::Driver;

const ME: NodeId = NodeId(1);

// Snapshot thresholds, in bytes.
const NO_SNAPSHOTS: u64 = u64::MAX;
const SNAPSHOT_AT_ONCE: u64 = 1;

type Node = Driver<Replica<SingleNode>>;

fn start<M: Metered>(machine: M, snapshot_bytes: u64) -> Node {
    let single_node = SingleNode::recover(ME, Slot(0), []).expect("an empty log");
    let config = Config { me: ME, snapshot_bytes };
    let replica = Replica::new(config, single_node, Restored::initial(machine));
    let mut node = Driver::new(DurableCore::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO);
    node.outputs.retain(|output| {
        !matches!(output, Output::Membership { .. } | Output::Notice(..) | Output::Leader(_))
    });
    node
}

/// Sends a request, syncs the log, and returns the reply. Discards `Applied` outputs.
fn call(node: &mut Node, request: Request<Never>) -> Option<Reply<Slot>> {
    let reply = node.call(None, request);
    node.outputs.retain(|output| !matches!(output, Output::Applied { .. }));
    reply
}

#[track_caller]
fn submit(node: &mut Node, command: &'static str) {
    assert_matches!(call(node, Request::command(command.into())), Some(Reply::Done(_)));
}

/// Removes the replica's last output, and returns its snapshot if it is a `Job::Save`.
fn take_pending_snapshot(node: &mut Node) -> Option<(Slot, Bytes)> {
    let Output::Job(Job::Save { upto, payload, .. }) = node.outputs.pop()? else { return None };
    Some((upto, to_file(upto, payload)))
}

#[test]
fn command_is_answered_only_after_it_is_committed() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let request_id = node.submit(None, Request::command("a".into()));
    assert_eq!(node.take_reply(request_id), None, "the log is not synced");
    node.sync();
    assert_matches!(node.take_reply(request_id), Some(Reply::Done(_)));
}

#[test]
fn duplicate_request_is_answered_without_log_record() {
    let mut node = start(Sessions::new(CommandRecorder::default()), NO_SNAPSHOTS);
    node.call(None, Request::command(Command::<u64>::Register { nonce: 0 }.to_bytes()));
    let command =
        Command::Execute { client: ClientId::lowest(1), seq: SeqNum(1), command: 7u64 }.to_bytes();
    let first = node.call(None, Request::command(command.clone()));
    assert_matches!(first, Some(Reply::Done(_)));
    assert_eq!(node.call(None, Request::command(command)), first);
    assert_eq!(node.records.len(), 2);
}

#[test]
fn command_that_is_logged_twice_is_reported_to_subscribers_once() {
    let mut node = start(Sessions::new(CommandRecorder::default()), NO_SNAPSHOTS);
    node.call(None, Request::command(Command::<u64>::Register { nonce: 0 }.to_bytes()));
    node.call(None, Request::Subscribe);
    let command = Command::Execute { client: ClientId::lowest(1), seq: SeqNum(1), command: 7u64 };
    node.submit(None, Request::command(command.to_bytes()));
    node.call(None, Request::command(command.to_bytes()));
    node.outputs.retain(|output| matches!(output, Output::Executed { .. }));
    assert_eq!((node.records.len(), node.outputs.len()), (3, 1));
}

#[test]
fn undecodable_command_is_not_logged() {
    let mut node = start(Sessions::new(CommandRecorder::default()), NO_SNAPSHOTS);
    let reply = node.call(None, Request::command(Bytes::from("?")));
    assert_eq!((reply, node.records.len()), (Some(Reply::Error(RequestError::Malformed)), 0));
}

#[test]
fn undecodable_committed_command_stops_replica() {
    let valid = Command::Idempotent(7_u64).to_bytes();
    let log = (0..).zip([valid.clone(), "?".into(), valid]);
    let log = log.map(|(at, command)| (Lsn(at + 1), SingleNodeRecord::Command(Slot(at), command)));
    let consensus = SingleNode::recover(ME, Slot(0), log).unwrap();
    let initial = Restored::initial(Sessions::new(CommandRecorder::default()));
    let replica = Replica::new(Config::new(ME), consensus, initial);
    let mut node = Driver::new(DurableCore::new(ME, replica, Lsn(3)));
    node.run_until(Time::ZERO);
    assert_eq!(node.call(None, Request::query(Bytes::new())), None);
    assert_eq!(node.call(None, Request::Snapshot { covering: Slot(1) }), None);
    assert_matches!(node.outputs.last(), Some(Output::Stopped(Stop::Undecodable(Slot(1)))));
    assert_eq!(
        node.core().machine::<Sessions<CommandRecorder>>().unwrap().service().0.len(),
        1,
        "a later entry was applied"
    );
}

pub(super) fn sample_snapshot() -> Bytes {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    let (_, file) = take_pending_snapshot(&mut node).expect("the threshold is one byte");
    file
}

#[test]
fn corrupted_or_truncated_snapshot_is_rejected() {
    let snapshot = sample_snapshot();
    let restored = Restored::<CommandRecorder>::from_snapshot(&snapshot).expect("a valid snapshot");
    assert_eq!((restored.applied, restored.machine.0.len()), (Slot(1), 1));
    assert_eq!(restored.size, restored.to_payload().into_bytes().len() as u64);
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
fn log_is_truncated_only_after_the_snapshot_is_durable() {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    submit(&mut node, "b");
    assert_eq!(node.core().consensus().status().floor, Slot(0), "no snapshot is durable yet");
    // A single node keeps its log until a second snapshot is durable.
    call(&mut node, Request::JobDone(JobResult::Saved { upto: Slot(1), size: 1 }));
    call(&mut node, Request::JobDone(JobResult::Saved { upto: Slot(1), size: 1 }));
    assert_eq!(
        node.core().consensus().status().floor,
        Slot(0),
        "the repeated report truncated the log"
    );
}

#[test]
fn empty_commands_lead_to_a_snapshot() {
    let mut node = start(CommandRecorder::default(), 80);
    for _ in 0..10 {
        submit(&mut node, "");
    }
    assert!(take_pending_snapshot(&mut node).is_some());
}

#[test]
fn failed_snapshot_is_retried_soon() {
    let mut node = start(CommandRecorder::default(), 8000);
    let commands_until_snapshot = |node: &mut Node| {
        (1..10_000).find(|_| {
            submit(node, "0123456789");
            take_pending_snapshot(node).is_some()
        })
    };
    let interval = commands_until_snapshot(&mut node).unwrap();
    call(&mut node, Request::JobDone(JobResult::Failed(Slot(interval))));
    assert_eq!(node.core().consensus().status().floor, Slot(0), "the log is not truncated");
    let retry = commands_until_snapshot(&mut node).unwrap();
    assert!(
        (interval / 9..interval / 7).contains(&retry),
        "retried after {retry} commands; the usual interval is {interval}"
    );
    assert_eq!(commands_until_snapshot(&mut node), None, "a write is in progress");
    call(&mut node, Request::JobDone(JobResult::Failed(Slot(interval + retry))));
    assert_eq!(commands_until_snapshot(&mut node), Some(1), "the log has outgrown the pause");
}

#[test]
fn snapshot_that_keeps_failing_is_retried_with_growing_bounded_pauses() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    // Asks as often as a polling client does, and returns the time until a snapshot starts.
    let millis_until = |node: &mut Node, result: fn(Slot) -> JobResult| {
        submit(node, "a");
        (0..100_000).step_by(100).find(|_| {
            call(node, Request::Snapshot { covering: node.core().applied() });
            let Some((upto, _)) = take_pending_snapshot(node) else {
                node.run_until(node.now.plus(Duration::from_millis(100)));
                return false;
            };
            call(node, Request::JobDone(result(upto)));
            true
        })
    };
    let pauses = [(); 10].map(|()| millis_until(&mut node, JobResult::Failed).unwrap());
    assert_eq!(pauses, [0, 0, 500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000]);
    assert_eq!(millis_until(&mut node, |upto| JobResult::Saved { upto, size: 1 }), Some(30_000));
    let pauses = [(); 3].map(|()| millis_until(&mut node, JobResult::Failed).unwrap());
    assert_eq!(pauses, [0, 0, 500], "a success resets the pause");
}

/// If the latest snapshot is damaged, the node can recover from the previous one and this log.
#[test]
fn single_node_keeps_log_since_previous_snapshot() {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    for index in 1..4 {
        submit(&mut node, "a");
        let Some(Output::Job(Job::Save { upto, keep, .. })) = node.outputs.pop() else { panic!() };
        call(&mut node, Request::JobDone(JobResult::Saved { upto, size: 1 }));
        assert_eq!([keep, node.core().consensus().status().floor], [Slot(index - 1); 2]);
    }
}

#[test]
fn status_reveals_replicas_that_respond_differently() {
    let status_after = |commands: usize, initial: &[Bytes]| {
        let mut node = start(CommandRecorder(initial.to_vec()), NO_SNAPSHOTS);
        for _ in 0..commands {
            submit(&mut node, "a");
        }
        let Some(Reply::Status(status)) = call(&mut node, Request::Status) else { panic!() };
        status.replica
    };
    let status = status_after(3, &[]);
    assert_eq!(status.difference(&status_after(3, &[])), None);
    assert_eq!(status.difference(&status_after(4, &[])), None);
    assert_eq!(status.difference(&status_after(3, &[Bytes::new()])), Some(Slot(2)));
}

#[test]
fn concurrent_digest_requests_are_all_answered() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    for _ in 0..3 {
        assert_eq!(call(&mut node, Request::Digest), None);
    }
    assert_matches!(node.outputs[..], [Output::Job(Job::Hash(..)), ..]);
    simulator::assert_choice(node.outputs.len() == 1, "concurrent digest requests share one job");
    let digest = paxosrsm::snapshot::Digest { applied: Slot(0), state_hash: 7 };
    for _ in 0..node.outputs.len() {
        call(&mut node, Request::JobDone(JobResult::Hashed(digest)));
    }
    assert_eq!(node.replies, [1, 2, 3].map(|id| (id, Reply::Digest(digest))));
}

/// The snapshot covers the requested index, and a repeated request does not start a second one.
#[test]
fn snapshot_is_taken_on_request() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let request_snapshot = |node: &mut Node, covering| {
        let reply = call(node, Request::Snapshot { covering: Slot(covering) });
        match reply {
            Some(Reply::Snapshot(SnapshotReply(upto))) => upto,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(request_snapshot(&mut node, 0), Some(Slot(0)), "index 0 needs no snapshot");

    submit(&mut node, "a");
    submit(&mut node, "b");
    assert_eq!(request_snapshot(&mut node, 3), None);
    assert!(node.outputs.is_empty(), "no snapshot starts for unapplied entries");

    assert_eq!(request_snapshot(&mut node, 1), None);
    assert_eq!(request_snapshot(&mut node, 2), None);
    assert_eq!(node.outputs.len(), 1, "only one snapshot starts");
    let (upto, snapshot) = take_pending_snapshot(&mut node).expect("a snapshot was requested");
    let restored = Restored::<CommandRecorder>::from_snapshot(&snapshot).expect("a valid snapshot");
    assert_eq!((upto, restored.applied), (Slot(2), Slot(2)), "all applied entries are included");

    call(&mut node, Request::JobDone(JobResult::Failed(upto)));
    assert_eq!(request_snapshot(&mut node, 2), None);
    let (upto, _) = take_pending_snapshot(&mut node).expect("a failed write is retried");

    call(&mut node, Request::JobDone(JobResult::Saved { upto, size: 1 }));
    assert_eq!(request_snapshot(&mut node, 2), Some(Slot(2)));
    assert_eq!(request_snapshot(&mut node, 1), Some(Slot(2)));
    assert!(node.outputs.is_empty(), "the existing snapshot is reused");
}

/// Requests for an unknown snapshot, or beyond the limit, cause no disk read.
#[test]
fn concurrent_chunk_loads_are_bounded() {
    let mut node = start(CommandRecorder::default(), SNAPSHOT_AT_ONCE);
    submit(&mut node, "a");
    call(&mut node, Request::JobDone(JobResult::Saved { upto: Slot(1), size: 1 }));
    node.outputs.clear();
    let is_unavailable = |node: &mut Node, upto| {
        let reply = call(node, Request::Chunk(ChunkRequest { tag: upto, offset: 0 }));
        matches!(reply, Some(Reply::Chunk(chunk)) if chunk.total == 0)
    };

    assert!(is_unavailable(&mut node, Slot(7)));
    assert!(node.outputs.is_empty());

    for request in 0..16 {
        assert!(!is_unavailable(&mut node, Slot(1)), "request {request} waits for the disk");
    }
    let request = Request::Chunk(ChunkRequest { tag: Slot(1), offset: 0 });
    assert_eq!(call(&mut node, request.clone()), Some(Reply::Error(RequestError::Busy)));

    let Some(Output::Job(Job::LoadChunk { load_id, .. })) = node.outputs.pop() else {
        panic!("expected a chunk load")
    };
    let chunk = Some(LoadedChunk { total: 1, bytes: "x".into() });
    call(&mut node, Request::JobDone(JobResult::ChunkLoaded { load_id, chunk }));
    assert_eq!(call(&mut node, request), None, "a finished load frees capacity");

    // An unknown load id is ignored.
    call(&mut node, Request::JobDone(JobResult::ChunkLoaded { load_id: 99, chunk: None }));
}

#[test]
fn replica_keeps_serving_after_oversized_command() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let huge = Bytes::from(vec![0; paxosrsm::consensus::MAX_COMMAND_BYTES + 1]);
    let reply = call(&mut node, Request::command(huge.clone()));
    assert_eq!(reply, Some(Reply::Error(RequestError::TooLarge)));
    assert_eq!(node.records.len(), 0, "nothing was logged");
    call(&mut node, Request::command(huge.slice(1..)));
    let reply = call(&mut node, Request::query(Bytes::new()));
    assert_matches!(reply, Some(Reply::Done(_)));
}

/// The threshold grows with the snapshot size, so a thousand commands cause about ten snapshots.
#[test]
fn snapshots_become_rarer_as_state_grows() {
    let mut node = start(CommandRecorder::default(), 10);
    let mut taken = 0;
    for _ in 0..1000 {
        submit(&mut node, "0123456789");
        if let Some((upto, file)) = take_pending_snapshot(&mut node) {
            taken += 1;
            call(&mut node, Request::JobDone(JobResult::Saved { upto, size: file.len() as u64 }));
        }
    }
    assert!((5..=20).contains(&taken), "{taken} snapshots for a thousand commands");
}

#[test]
fn status_reports_health_of_disk() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    for disk in [DiskHealth::Stalled, DiskHealth::Hung, DiskHealth::Slow, DiskHealth::Fast] {
        node.on_disk_health(disk);
        let Some(Reply::Status(status)) = node.call(None, Request::Status) else { panic!() };
        assert_eq!(status.replica.disk, disk);
    }
}

/// A node that takes only one snapshot between two restarts must still truncate its log.
#[test]
fn restarted_group_of_one_truncates_at_first_snapshot() {
    let mut config = paxos::Config::new(ME, vec![ME]);
    config.tuning.trailing_slots = 0;
    let mut records = Vec::new();
    let mut restored = Restored::initial(CommandRecorder::default());

    for _ in 0..3 {
        let previous = restored.applied;
        let saved = Lsn(records.len() as u64);
        let log = (1..).map(Lsn).zip(records.clone());
        let paxos = paxos::core::Paxos::recover(config.clone(), 1, previous, log).unwrap();
        let replica = Replica::new(Config::new(ME), paxos, restored);
        let mut node = Driver::new(DurableCore::new(ME, replica, saved));
        node.run_until(Time::ZERO.plus(Duration::from_secs(5)));

        node.call(None, Request::command("a".into()));
        node.run_until(node.now.plus(Duration::from_secs(1)));
        node.call(None, Request::Snapshot { covering: node.core().applied() });
        let Some(Output::Job(Job::Save { upto, payload, .. })) = node.outputs.pop() else {
            panic!("no snapshot was started")
        };
        node.call(None, Request::JobDone(JobResult::Saved { upto, size: 1 }));
        assert_eq!(node.core().consensus().status().floor, previous);

        // This command's record notes that all slots in the snapshot are committed.
        node.call(None, Request::command("b".into()));
        node.run_until(node.now.plus(Duration::from_secs(1)));

        restored = Restored::from_snapshot(&to_file(upto, payload)).unwrap();
        records.append(&mut node.records);
    }
}

/// A full replica refuses writes, so it cannot wait for writes to make the next snapshot due.
#[test]
fn full_replica_compacts_without_further_commands() {
    let mut node = start(CommandRecorder::default(), NO_SNAPSHOTS);
    let intervals_until_snapshot = |node: &mut Node| {
        (1..1000).find(|_| {
            call(node, Request::Headroom { disk: 0, memory: None });
            take_pending_snapshot(node).is_some()
        })
    };
    submit(&mut node, "a");
    assert_eq!(intervals_until_snapshot(&mut node), Some(1));
    call(&mut node, Request::JobDone(JobResult::Failed(Slot(1))));
    assert_eq!(intervals_until_snapshot(&mut node), Some(100), "the failed snapshot is retried");
    call(&mut node, Request::JobDone(JobResult::Saved { upto: Slot(1), size: 50 << 20 }));
    assert_eq!(intervals_until_snapshot(&mut node), None, "the state has not changed");
    submit(&mut node, "b");
    assert_eq!(intervals_until_snapshot(&mut node), Some(150), "the state may have shrunk");
}
