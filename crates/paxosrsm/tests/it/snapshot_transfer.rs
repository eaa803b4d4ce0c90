//! Both ends of a snapshot transfer. The test plays the peers and the snapshot worker.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use paxos::{
    Tuning, Value,
    agreement::Ballot,
    core::{FetchReply, Heartbeat, Paxos, PeerRequest, Watermark},
};
use paxosrsm::{
    RequestError, Slot,
    conformance::CommandRecorder,
    core::{Config, Replica},
    memory::MemoryUse,
    message::{NodeStatus, Output, Reply, Request, SnapshotFileChunk},
    snapshot::{ChunkRequest, Job, JobResult, LoadedChunk, Restored, RestoredState},
};
use protocol::{CallId, DurableCore, Lsn, NodeId, Time};
use simulator::{Driver, SentCall};

const ME: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
/// The index of the peers' snapshot.
const UPTO: Slot = Slot(10);
/// The size of that snapshot in bytes. Each chunk has one byte.
const TOTAL: u64 = 100;
/// The size of each entry's only command.
const COMMAND_BYTES: usize = 20_000;

/// A request for a chunk that the replica has sent.
#[derive(Debug, PartialEq)]
struct ChunkCall {
    peer: NodeId,
    call: CallId,
    offset: u64,
}

/// A `Fetch` that the replica has sent, and a reply that is not delivered yet.
struct FetchCall {
    peer: NodeId,
    call: CallId,
    reply: Reply<paxos::core::Reply>,
}

pub(super) struct Follower(pub(super) Driver<Replica<Paxos>>);

impl Follower {
    pub(super) fn new() -> Self {
        Self::without_snapshot(Vec::new())
    }

    fn without_snapshot(records: Vec<paxos::core::NodeRecord>) -> Self {
        Self::start(Self::recover(records))
    }

    pub(super) fn recover(records: Vec<paxos::core::NodeRecord>) -> Replica<Paxos> {
        let mut config = paxos::Config::new(ME, vec![ME, LEADER, OTHER]);
        config.tuning.trailing_slots = 0;
        let founded = paxos::testing::founded(&config).map(|(_, record)| record);
        let log = (1..).map(Lsn).zip(founded.chain(records));
        let paxos = Paxos::recover(config.clone(), 1, Slot(0), log).unwrap();
        let state = Restored::initial(CommandRecorder::default());
        Replica::new(Config::new(ME), paxos, state)
    }

    pub(super) fn start(replica: Replica<Paxos>) -> Self {
        let mut follower = Self(Driver::new(DurableCore::new(ME, replica, Lsn(0))));
        follower.wait(0);
        // A replica follows no leader until its peers have answered its first probes.
        for probe in std::mem::take(&mut follower.0.sent) {
            follower.reply(
                probe.to,
                probe.call,
                Reply::Consensus(paxos::core::ProbeReply::default().into()),
            );
        }
        follower
    }

    fn wait(&mut self, millis: u64) {
        self.0.run_until(self.0.now.plus(Duration::from_millis(millis)));
    }

    fn reply(&mut self, from: NodeId, call: CallId, reply: Reply<paxos::core::Reply>) {
        self.0.on_reply(from, call, reply);
        self.0.sync();
    }

    fn report(&mut self, result: JobResult) {
        self.0.call(None, Request::JobDone(result));
    }

    /// Makes the replica send a `Fetch`, and answers as a peer whose log holds the slots
    /// `floor..end`.
    pub(super) fn answer_fetch(&mut self, floor: Slot, end: Slot) {
        let FetchCall { peer, call, reply } = self.await_fetch(floor, end);
        self.reply(peer, call, reply);
    }

    /// Like `answer_fetch`, but returns the answer instead of delivering it.
    fn await_fetch(&mut self, floor: Slot, end: Slot) -> FetchCall {
        let watermark = Watermark { end, ..Watermark::default() };
        let ballot = Ballot { round: 1, node: LEADER };
        let heartbeat = Heartbeat { ballot, watermark, ..Heartbeat::default() };
        self.0.call(Some(LEADER), Request::Consensus(paxos::testing::stamped(heartbeat)));
        self.wait(100);

        let fetch = self.0.sent.iter().position(|sent| {
            matches!(
                sent.request,
                Request::Consensus(paxos::core::Request::Peer(_, PeerRequest::Fetch(_)))
            )
        });
        let SentCall { to: peer, call, .. } =
            self.0.sent.remove(fetch.expect("the replica fetches"));

        let value = Value::batch(&[Bytes::from(vec![0; COMMAND_BYTES])]);
        let chosen = (floor.0..end.0).map(|slot| (Slot(slot), value.clone())).collect();
        let reply = FetchReply { chosen, committed: end, floor, snapshot: Some(floor) };
        FetchCall { peer, call, reply: Reply::Consensus(reply.into()) }
    }

    fn offer_snapshot(&mut self) {
        self.answer_fetch(UPTO, UPTO);
    }

    fn take_chunk_calls(&mut self) -> Vec<ChunkCall> {
        let mut calls = Vec::new();
        self.0.sent.retain(|sent| {
            let Request::Chunk(chunk) = &sent.request else { return true };
            calls.push(ChunkCall { peer: sent.to, call: sent.call, offset: chunk.offset });
            false
        });
        calls
    }

    /// Answers the chunk requests in flight in reverse order, and returns their number.
    fn send_chunks(&mut self) -> usize {
        let calls = self.take_chunk_calls();
        for &ChunkCall { peer, call, offset } in calls.iter().rev() {
            let chunk = SnapshotFileChunk { tag: UPTO, offset, total: TOTAL, bytes: "x".into() };
            self.reply(peer, call, chunk.into());
        }
        calls.len()
    }

    /// Like `send_chunks`, and then reports the chunks as written.
    fn round_trip(&mut self) -> usize {
        let count = self.send_chunks();
        for _ in 0..count {
            self.report(JobResult::ChunkWritten { is_ok: true });
        }
        count
    }

    #[track_caller]
    fn download(&mut self) {
        assert!((0..=TOTAL).any(|_| self.round_trip() == 0), "the download does not end");
    }

    /// Downloads the peers' snapshot, and reports the file as verified.
    fn start_decoding(&mut self) {
        self.offer_snapshot();
        self.download();
        self.report(JobResult::Verified { upto: UPTO, size: TOTAL });
    }

    /// Reports the peers' snapshot as decoded. Its state holds no commands.
    fn finish_decoding(&mut self) {
        let initial = Restored::initial(CommandRecorder::default());
        let state = Restored { applied: UPTO, size: TOTAL, ..initial }.into_any();
        self.report(JobResult::Restored(UPTO, RestoredState::once(state)));
    }

    fn take_last_job(&mut self) -> Option<Job> {
        let to_job = |output| if let Output::Job(job) = output { Some(job) } else { None };
        self.0.outputs.drain(..).rev().find_map(to_job)
    }

    /// Applies the entries below `index` and saves a snapshot. Returns the start of the log.
    #[track_caller]
    fn snapshot_at(&mut self, index: u64) -> u64 {
        self.answer_fetch(Slot(0), Slot(index));
        self.0.call(None, Request::Snapshot { covering: Slot(index) });
        assert_matches!(self.take_last_job(), Some(Job::Save { .. }));
        self.report(JobResult::Saved { upto: Slot(index), size: TOTAL });
        self.floor()
    }

    fn floor(&self) -> u64 {
        self.0.core().consensus().status().floor.0
    }

    /// Serves a chunk of a snapshot of 300 kB, or 15 entries, to a peer.
    #[track_caller]
    fn serve_chunk(&mut self, index: u64) {
        self.serve_chunk_of(index, 300_000);
    }

    #[track_caller]
    fn serve_chunk_of(&mut self, index: u64, total: u64) {
        self.0.call(Some(OTHER), ChunkRequest { tag: Slot(index), offset: 0 }.into());
        let Some(Job::LoadChunk { load_id: id, .. }) = self.take_last_job() else {
            panic!("no chunk is read")
        };
        let chunk = Some(LoadedChunk { total, bytes: Bytes::from("x") });
        self.report(JobResult::ChunkLoaded { load_id: id, chunk });
    }
}

#[test]
fn download_has_a_window_of_eight_chunks() {
    let mut node = Follower::new();
    node.offer_snapshot();
    let fast = [(); 5].map(|()| node.round_trip());
    node.wait(450);
    let slow = [(); 2].map(|()| node.round_trip());
    let unwritten = [(); 4].map(|()| node.send_chunks());
    assert!(fast.iter().chain(&slow).all(|chunks| (1..=8).contains(chunks)), "{fast:?} {slow:?}");
    assert!(unwritten.iter().sum::<usize>() <= 8, "{unwritten:?} chunks wait for the disk");
    simulator::assert_choice(
        (fast, slow, unwritten) == ([1, 2, 4, 8, 8], [8, 1], [2, 4, 2, 0]),
        "the window doubles from one chunk, and starts over after a slow round trip",
    );
}

#[test]
fn busy_peer_only_pauses_download() {
    let mut node = Follower::new();
    node.offer_snapshot();
    let mut chunks = node.round_trip() + node.round_trip();
    for ChunkCall { peer, call, .. } in node.take_chunk_calls() {
        node.reply(peer, call, RequestError::Busy.into());
    }
    assert_eq!(node.round_trip(), 0);
    node.offer_snapshot();
    chunks += (0..TOTAL).map(|_| node.round_trip()).sum::<usize>();
    assert_eq!(chunks as u64, TOTAL, "no chunk is sent twice");
    assert_matches!(node.take_last_job(), Some(Job::Verify { upto: UPTO, .. }));
}

#[test]
fn damaged_snapshot_is_avoided() {
    let mut node = Follower::new();
    node.offer_snapshot();
    node.download();
    node.report(JobResult::Damaged(UPTO));
    let report = node.0.sent.last().cloned();
    node.offer_snapshot();
    node.offer_snapshot();
    let calls = node.take_chunk_calls();
    assert_matches!(calls[..], [ChunkCall { peer: OTHER, offset: 0, .. }], "another peer is asked");
    assert_matches!(
        report,
        Some(SentCall { to: LEADER, request: Request::SnapshotDamaged(UPTO), .. })
    );
}

#[test]
fn download_that_keeps_failing_is_retried_with_growing_pauses() {
    let mut node = Follower::new();
    let mut attempts = Vec::new();
    while attempts.len() < 8 {
        assert!(node.0.now.since(Time::ZERO).as_secs() < 300, "no retry after {attempts:?}");
        node.offer_snapshot();
        if node.send_chunks() > 0 {
            node.report(JobResult::ChunkWritten { is_ok: false });
            node.take_chunk_calls(); // They belong to the cancelled download.
            attempts.push(node.0.now);
        }
    }
    let last_pause = attempts[7].since(attempts[6]);
    assert!((16..18).contains(&last_pause.as_secs()), "{attempts:?}");
}

#[test]
fn state_that_is_rebuilt_from_a_peers_log_is_saved_at_once() {
    let mut node = Follower::new();
    assert_eq!(node.snapshot_at(UPTO.0), UPTO.0);
    let mut node = Follower::without_snapshot(node.0.records);
    node.answer_fetch(Slot(0), UPTO);
    assert_matches!(node.take_last_job(), Some(Job::Save { upto: UPTO, .. }));
}

#[test]
fn obsolete_download_is_discarded() {
    let mut node = Follower::new();
    node.offer_snapshot();
    node.round_trip();
    node.answer_fetch(Slot(0), UPTO);
    assert_matches!(node.take_last_job(), Some(Job::Discard(UPTO)));
}

#[test]
fn source_replaces_damaged_snapshot() {
    let mut node = Follower::new();
    node.snapshot_at(5);
    node.snapshot_at(UPTO.0);
    node.0.call(Some(OTHER), Request::SnapshotDamaged(UPTO));
    assert_matches!(node.take_last_job(), Some(Job::Save { upto: UPTO, keep: Slot(5), .. }));
    let reply = node.0.call(Some(OTHER), ChunkRequest { tag: UPTO, offset: 0 }.into());
    assert_matches!(reply, Some(Reply::Chunk(SnapshotFileChunk { total: 0, .. })));
    node.report(JobResult::Saved { upto: UPTO, size: TOTAL });
    node.serve_chunk(UPTO.0);
}

#[test]
fn log_is_kept_for_any_time_until_the_downloading_peer_has_caught_up() {
    let mut node = Follower::new();
    assert_eq!(node.snapshot_at(10), 10);
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(20), 10);
    node.wait(600_000);
    for (applied, floor) in [(0, 10), (19, 10), (20, 20)] {
        let question = node.0.sent.iter().rfind(|call| matches!(call.request, Request::Status));
        let SentCall { to: OTHER, call, .. } = *question.unwrap() else {
            panic!("it asks another")
        };
        let mut status = NodeStatus::default();
        status.replica.applied = Slot(applied);
        node.reply(OTHER, call, Box::new(status).into());
        node.wait(300);
        assert_eq!(node.floor(), floor, "the peer has {applied} entries");
    }
}

#[test]
fn log_is_kept_only_until_a_new_download_is_cheaper() {
    let mut node = Follower::new();
    node.snapshot_at(10);
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(20), 10);
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(30), 10, "the log has grown by less than the snapshot");
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(40), 40);

    // A new hold for that snapshot would keep the core referring its peers to a file that is gone.
    let reply = node.0.call(Some(OTHER), ChunkRequest { tag: Slot(10), offset: 0 }.into());
    assert_matches!(reply, Some(Reply::Chunk(SnapshotFileChunk { total: 0, .. })));
}

#[test]
fn peer_that_starts_over_with_each_new_snapshot_does_not_extend_its_hold() {
    let mut node = Follower::new();
    node.snapshot_at(10);
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(20), 10);
    node.serve_chunk(20);
    assert_eq!(node.snapshot_at(30), 10, "the log has grown by less than the snapshot");
    node.serve_chunk(30);
    assert_eq!(node.snapshot_at(40), 40);

    // The next download has the whole bound again.
    node.serve_chunk(40);
    assert_eq!(node.snapshot_at(50), 40);
    assert_eq!(node.snapshot_at(60), 40);
}

#[test]
fn only_voter_truncates_its_log_although_a_learner_keeps_starting_over() {
    let config = paxos::Config {
        tuning: Tuning { trailing_slots: 0, ..Tuning::default() },
        ..paxos::Config::new(ME, [ME])
    };
    let paxos = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config));
    let options = Config { snapshot_bytes: 100_000, ..Config::new(ME) };
    let state = Restored::initial(CommandRecorder::default());
    let mut node = Follower(Driver::new(DurableCore::new(
        ME,
        Replica::new(options, paxos.unwrap(), state),
        Lsn(0),
    )));
    node.wait(1000);

    for _ in 0..200 {
        node.0.submit(None, Request::command(vec![0; COMMAND_BYTES].into()));
        node.wait(10);
        if let Some(Job::Save { upto, .. }) = node.take_last_job() {
            node.report(JobResult::Saved { upto, size: TOTAL });
        }
        // The log begins at the snapshot that the learner is offered.
        if node.floor() > 0 {
            node.serve_chunk(node.floor());
        }
        let kept = node.0.core().applied().0 - node.floor();
        assert!(kept < 50, "the log has {kept} entries");
    }
}

#[test]
fn log_is_kept_only_briefly_on_a_full_disk() {
    let mut node = Follower::new();
    node.snapshot_at(10);
    node.serve_chunk(10);
    assert_eq!(node.snapshot_at(20), 10);
    node.wait(3000);
    for _ in 0..10 {
        node.0.call(None, Request::Headroom { disk: 0, memory: None });
    }
    assert_eq!(node.floor(), 20);
}

#[test]
fn log_is_kept_only_briefly_when_it_makes_memory_short() {
    let mut node = Follower::new();
    node.snapshot_at(10);
    node.serve_chunk_of(10, 100 << 20);
    node.snapshot_at(20);

    // The held log has 200 kB.
    for (millis, resident_bytes, floor) in [(0, 600_000, 10), (3000, 500_000, 10), (0, 600_000, 20)]
    {
        node.wait(millis);
        let limit_bytes = 1_000_000;
        let data_bytes = 0;
        let data_limit_bytes = 500_000;
        let memory = MemoryUse {
            resident_bytes,
            limit_bytes,
            data_bytes,
            data_limit_bytes,
            ..MemoryUse::default()
        };
        node.0.call(None, Request::Headroom { disk: u64::MAX, memory: Some(memory) });
        assert_eq!(node.floor(), floor, "with {resident_bytes} bytes");
    }
}

#[test]
fn download_outlasts_full_memory_but_not_a_full_disk() {
    let memory = MemoryUse {
        resident_bytes: 8,
        limit_bytes: 8,
        data_limit_bytes: 4,
        ..MemoryUse::default()
    };
    for (headroom, floor) in [
        (Request::Headroom { disk: u64::MAX, memory: Some(memory) }, 10),
        (Request::Headroom { disk: 0, memory: None }, 20),
    ] {
        let mut node = Follower::new();
        node.snapshot_at(10);
        node.serve_chunk(10);
        for _ in 0..10 {
            node.0.call(None, headroom.clone());
        }
        assert_eq!(node.snapshot_at(20), floor, "{headroom:?}");
    }
}

#[test]
fn source_of_a_snapshot_is_asked_for_its_log_before_another_download_starts() {
    let mut node = Follower::new();
    node.start_decoding();
    node.finish_decoding();
    // The source is the leader. It does not answer, and the other peer has truncated its log.
    let mut miss_the_source = || {
        let FetchCall { peer, call, .. } = node.await_fetch(Slot(20), Slot(20));
        assert_eq!(peer, LEADER);
        node.0.on_call_failed(peer, call);
        node.answer_fetch(Slot(20), Slot(20));
        node.take_chunk_calls()
    };
    assert_eq!(miss_the_source(), []);
    let calls = miss_the_source();
    assert_matches!(
        calls[..],
        [ChunkCall { peer: OTHER, offset: 0, .. }],
        "the source stays silent"
    );
}

/// A download of a large state can take longer than two intervals between snapshots.
#[test]
fn snapshot_file_is_kept_for_downloading_peer() {
    let mut node = Follower::new();
    node.snapshot_at(10);
    node.serve_chunk(10);
    node.snapshot_at(12);
    node.answer_fetch(Slot(0), Slot(14));
    node.0.call(None, Request::Snapshot { covering: Slot(14) });
    assert_matches!(node.take_last_job(), Some(Job::Save { keep: Slot(10), .. }));
    node.report(JobResult::Saved { upto: Slot(14), size: TOTAL });
    node.serve_chunk(10);
}

/// An overestimate at one follower could make the whole group refuse writes.
#[test]
fn installed_snapshot_resets_size_estimate() {
    let mut node = Follower::new();
    node.answer_fetch(Slot(0), Slot(5));
    node.start_decoding();
    node.finish_decoding();
    let Some(Reply::Status(status)) = node.0.call(None, Request::Status) else { panic!() };
    assert_eq!(status.replica.state_bytes, TOTAL);
}

#[test]
fn old_state_is_given_up_before_decoding() {
    let mut node = Follower::new();
    node.answer_fetch(Slot(0), Slot(5));
    node.start_decoding();
    let Some(Job::Decode(UPTO, old)) = node.take_last_job() else { panic!("nothing is decoded") };
    assert_eq!(old.downcast::<CommandRecorder>().unwrap().0.len(), 5);
    assert!(node.0.core().machine::<CommandRecorder>().is_none());

    assert_eq!(node.0.call(None, Request::Digest), Some(RequestError::Busy.into()));
    node.0.call(None, Request::Snapshot { covering: Slot(5) });
    assert!(node.take_last_job().is_none(), "there is no state to hash or save");
    node.0.call(None, Request::command("b".into()));
    assert!(
        node.0
            .sent
            .iter()
            .any(|sent| matches!(sent, SentCall { to: LEADER, request: Request::Client(_), .. }))
    );
}

#[test]
fn entries_committed_during_decoding_are_applied_once() {
    for (end, later_entries) in [(9, 0), (10, 0), (13, 3)] {
        let mut node = Follower::new();
        node.offer_snapshot();
        node.download();
        let FetchCall { peer, call, reply: page } = node.await_fetch(Slot(0), Slot(end));
        node.report(JobResult::Verified { upto: UPTO, size: TOTAL });
        node.reply(peer, call, page);
        node.finish_decoding();
        assert_eq!(
            node.0.core().machine::<CommandRecorder>().unwrap().0.len() as u64,
            later_entries
        );
        assert_eq!((node.0.core().applied().0, node.floor()), (UPTO.0 + later_entries, UPTO.0));
    }
}

#[test]
fn replica_that_catches_up_during_verification_keeps_its_state() {
    let mut node = Follower::new();
    node.offer_snapshot();
    node.download();
    node.answer_fetch(Slot(0), UPTO);
    node.report(JobResult::Verified { upto: UPTO, size: TOTAL });
    assert!(node.0.core().machine::<CommandRecorder>().is_some());
    assert_eq!(node.floor(), UPTO.0);
}
