//! Compaction and the transfer of snapshots.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read},
    sync::mpsc::{Receiver, Sender, TryRecvError, channel},
};

use paxos::{Config, Event, Slot, SnapshotChunk, Storage};

use super::{Group, id};

/// The size of a chunk, in bytes.
const CHUNK: usize = 256 << 10;

/// Returns a chunk's worth of each of `letters`.
fn chunks_of(letters: &str) -> Vec<u8> {
    letters.bytes().flat_map(|letter| vec![letter; CHUNK]).collect()
}

/// A snapshot for whose chunks the test supplies letters. It ends when the sender is dropped.
struct Parts {
    letters: Receiver<io::Result<&'static str>>,
    unread: VecDeque<u8>,
}

impl Read for Parts {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            match self.letters.try_recv() {
                Ok(letters) => self.unread = chunks_of(letters?).into(),
                Err(TryRecvError::Empty) => return Err(ErrorKind::WouldBlock.into()),
                Err(TryRecvError::Disconnected) => {}
            }
        }
        self.unread.read(buffer)
    }
}

/// A group whose leader has been asked for a snapshot at `index`, in the middle of a batch.
pub(super) struct Transfer {
    pub(super) group: Group,
    pub(super) leader: usize,
    pub(super) other: usize,
    pub(super) lagging: usize,
    pub(super) index: u64,
}

impl Transfer {
    pub(super) fn new() -> Self {
        Self::with(|config| config.tuning.trailing_slots = 0)
    }

    pub(super) fn with(configure: fn(&mut Config)) -> Self {
        let (mut group, [leader, other, lagging]) = Group::elect(configure);
        group.commit(leader, &["a", "b"]);
        group.isolate(lagging);
        group.commit(leader, &["c"]);
        group.node(leader).propose("in the snapshot", 1);
        let index = group.commit(leader, &["same batch"]) - 1;
        group.node(leader).compact(index);
        group.node(other).compact(index);
        group.members[lagging].events.clear();
        group.heal();
        group.run(200);
        let transfer = Self { group, leader, other, lagging, index };
        assert_eq!(transfer.requests(), [1, 0]);
        transfer
    }

    /// Counts `SnapshotRequested` on the leader and on the other follower.
    pub(super) fn requests(&self) -> [usize; 2] {
        let lagging = id(self.lagging);
        [self.leader, self.other].map(|member| {
            let events = self.group.members[member].events.iter();
            events
                .filter(|e| matches!(e, Event::SnapshotRequested { by } if *by == lagging))
                .count()
        })
    }

    fn chunks(&self) -> Vec<SnapshotChunk> {
        let chunk = |event: &Event<u32>| match event {
            Event::SnapshotChunk(chunk) => Some(chunk.clone()),
            _ => None,
        };
        self.group.members[self.lagging].events.iter().filter_map(chunk).collect()
    }

    /// Returns the bytes since the last chunk at offset 0, if they are a whole snapshot.
    pub(super) fn received(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for chunk in self.chunks() {
            if chunk.offset == 0 {
                bytes.clear();
            }
            assert_eq!((chunk.index, chunk.offset), (self.index, bytes.len() as u64));
            assert!(chunk.data.len() <= CHUNK);
            bytes.extend_from_slice(&chunk.data);
        }
        self.chunks().last()?.is_last.then_some(bytes)
    }

    pub(super) fn send(&mut self, from: usize, data: impl Read + Send + 'static) {
        self.group.node(from).send_snapshot(id(self.lagging), self.index, data);
        self.group.run(10);
    }

    pub(super) fn send_first_part(
        &mut self,
        part: &'static str,
    ) -> Sender<io::Result<&'static str>> {
        let (sender, receiver) = channel();
        sender.send(Ok(part)).unwrap();
        self.send(self.leader, Parts { letters: receiver, unread: VecDeque::new() });
        sender
    }
}

#[test]
fn compaction_is_due_after_each_growth_and_shrinks_the_storage() {
    let (mut group, [leader, ..]) = Group::elect(|config| {
        config.compact_after = 10_000;
        config.tuning.trailing_slots = 0;
    });
    let applied = group.commit(leader, &["x".repeat(4000).as_str(); 7]);
    let events = group.members[leader].events.iter();
    assert_eq!(events.filter(|event| matches!(event, Event::CompactionDue)).count(), 2);
    group.node(leader).compact(applied);
    group.run(0);
    let records = group.members[leader].storage.load().unwrap();
    let bytes: u64 = records.iter().map(|record| record.data.len() as u64).sum();
    assert!(bytes < 5000);
    assert_eq!(group.node(leader).status().log_bytes, bytes);
}

#[test]
#[should_panic = "beyond the last command"]
fn compacting_an_uncommitted_index_panics() {
    Group::new(|_| {}).node(0).compact(1);
}

#[test]
fn state_ahead_of_the_log_shortens_it_only_after_compact() {
    let (mut group, [leader, follower, _]) =
        Group::elect(|config| config.tuning.trailing_slots = 3);
    group.commit(leader, &["a", "b"]);
    group.members[follower].is_disk_stalled = true;
    let applied = group.commit(leader, &["c", "d", "e"]);
    assert_eq!(group.node(follower).status().applied, applied);
    group.restart(follower, applied);
    group.node(follower).compact(applied);
    group.run(500);
    group.commit(leader, &["f"]);
    assert_eq!(group.members[follower].commands(), ["f"]);
    assert_eq!(group.node(follower).status().consensus.floor, Slot(1));
}

#[test]
fn snapshot_of_any_size_arrives_and_the_log_continues_after_it() {
    for size in [0, CHUNK, CHUNK + 1, 2 * CHUNK, 3_000_000] {
        let mut t = Transfer::new();
        let mut data = b"0123456".repeat(size / 7 + 1);
        data.truncate(size);
        t.send(t.leader, io::Cursor::new(data.clone()));
        simulator::assert_same!(t.received(), Some(data));
        t.group.commit(t.leader, &["later"]);
        t.group.node(t.lagging).snapshot_installed(t.index);
        t.group.run(200);
        assert_eq!(t.group.members[t.lagging].commands(), ["same batch", "later"]);
        assert_eq!(t.requests(), [1, 0]);
    }
}

#[test]
fn transfer_survives_a_slow_program_losses_repeats_and_a_newer_snapshot() {
    let mut t = Transfer::new();
    t.group.run(120_000);
    t.group.delivered.clear();
    let parts = t.send_first_part("0123456789");
    t.send(t.leader, &b"newer"[..]);
    t.group.delivered.retain(|message| !message.is_urgent());
    t.group.isolate(t.lagging);
    parts.send(Ok("ab")).unwrap();
    t.group.run(3000);
    t.group.heal();
    t.group.run(1000);
    t.group.deliver(t.group.delivered.clone());
    t.group.run(15_000);
    drop(parts);
    t.group.run(10);
    simulator::assert_same!(t.received(), Some(chunks_of("0123456789ab")));
    assert_eq!((t.chunks().len(), t.requests()[0]), (12, 1));
}

#[test]
fn repeated_chunks_do_not_clog_a_slow_link() {
    let mut t = Transfer::new();
    t.group.held.clear();
    t.group.hold = Box::new(|message| !message.is_urgent() && message.to_bytes().len() > 1000);
    t.send(t.leader, io::repeat(7).take(2_000_000));
    // The link carries one chunk in 2.5 s, in order. It has time for the 8 chunks and 4 repeats.
    for _ in 0..12 {
        t.group.run(2500);
        let next = (!t.group.held.is_empty()).then(|| t.group.held.remove(0));
        t.group.deliver(next);
    }
    t.group.run(0);
    assert_eq!(t.received().map(|bytes| bytes.len()), Some(2_000_000));
}

#[test]
fn program_that_sends_no_snapshot_is_asked_again_after_ten_minutes() {
    let mut t = Transfer::new();
    t.group.isolate(t.other);
    t.group.restart(t.lagging, 0);
    t.group.run(590_000);
    assert_eq!(t.requests(), [1, 0]);
    t.group.run(30_000);
    assert_eq!(t.requests(), [2, 0]);
    t.send(t.leader, &b"state"[..]);
    assert_eq!(t.received().unwrap(), b"state");
}

#[test]
fn source_is_read_only_as_fast_as_the_receiver_takes_chunks() {
    let mut t = Transfer::new();
    t.group.hold = Box::new(|message| message.to_bytes().len() > CHUNK);
    let parts = t.send_first_part("one");
    parts.send(Err(ErrorKind::Other.into())).unwrap();
    t.group.run(1000);
    assert!(parts.send(Ok("two")).is_ok(), "reading the error would have dropped the source");
    t.group.isolate(t.lagging);
    t.group.run(60_000);
    assert!(parts.send(Ok("three")).is_err(), "an abandoned source is dropped");
}

#[test]
fn failed_or_silent_sender_is_replaced() {
    for is_silent in [false, true] {
        let mut t = Transfer::new();
        let parts = t.send_first_part("lost");
        if is_silent {
            t.group.isolate(t.leader);
        }
        parts.send(Err(ErrorKind::Other.into())).unwrap();
        t.group.run(if is_silent { 20_000 } else { 2000 });
        assert_eq!(t.requests(), [1, 1]);
        t.send(t.other, &b"whole"[..]);
        t.group.run(if is_silent { 3000 } else { 0 }); // The old sender gets one more try.
        assert_eq!(t.received().unwrap(), b"whole");
    }
}

#[test]
fn restarted_sender_does_not_continue_with_other_bytes() {
    let mut t = Transfer::new();
    let _old = t.send_first_part("old");
    t.group.isolate(t.other);
    t.group.restart(t.leader, t.index);
    t.group.run(10_000);
    let rest = t.send_first_part("NEWER");
    drop(rest); // The snapshot has no further part.
    t.group.run(1500);
    simulator::assert_same!(t.received(), Some(chunks_of("NEWER")));
}

#[test]
fn restarted_receiver_gets_a_whole_snapshot() {
    let mut t = Transfer::new();
    let _old = t.send_first_part("0123456789");
    t.group.restart(t.lagging, 0);
    t.group.run(2000);
    assert_eq!(t.requests(), [1, 1]);
    t.send(t.other, &b"whole"[..]);
    assert_eq!(t.received().unwrap(), b"whole");
}

#[test]
fn snapshot_older_than_the_state_is_not_offered() {
    let mut t = Transfer::new();
    t.index = 1;
    t.send(t.leader, &b"a"[..]);
    t.group.run(2000);
    assert_eq!((t.received(), t.requests()), (None, [1, 1]));
}

#[test]
fn nothing_is_committed_while_a_snapshot_is_installed() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"state"[..]);
    t.group.deliver(t.group.held.clone()); // The missing commands arrive after all.
    t.group.run(200);
    assert_eq!(t.group.members[t.lagging].committed(), []);
    t.group.node(t.lagging).snapshot_installed(t.index);
    t.group.run(0);
    assert_eq!(t.group.members[t.lagging].commands(), ["same batch"]);
}

#[test]
fn crash_after_saving_a_snapshot_needs_no_second_one() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"state"[..]);
    t.group.restart(t.lagging, t.index);
    t.group.run(1000);
    assert_eq!(t.group.members[t.lagging].commands(), ["same batch"]);
    assert_eq!(t.requests(), [1, 0]);
}

#[test]
fn node_that_installs_a_snapshot_votes_but_does_not_campaign() {
    let mut t = Transfer::new();
    t.send(t.leader, &b"state"[..]);
    t.group.deliver(t.group.held.clone());
    t.group.isolate(t.leader);
    t.group.members[t.other].is_disk_stalled = true; // Keeps it from winning first.
    t.group.run(5000);
    assert_eq!(t.group.node(t.lagging).status().consensus.campaigns, 0);
    t.group.members[t.other].is_disk_stalled = false;
    t.group.run(5000);
    t.group.commit(t.other, &["later"]);
}
