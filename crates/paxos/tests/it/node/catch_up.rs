//! A node that needs a snapshot while its group goes on writing and compacting.

use std::{
    collections::VecDeque,
    io::{self, Read},
    mem,
};

use paxos::{Config, Event, Message};

use super::{Group, id};

/// The time that a message takes, and so half of a round trip.
const STEP_MILLIS: u64 = 5;
const STEPS_PER_SECOND: usize = 200;
/// One command in each step makes 8 MB/s.
const COMMAND_BYTES: usize = 40_000;
/// A program installs 100 MB/s of a snapshot, and misses its messages meanwhile.
const INSTALLED_BYTES_PER_STEP: u64 = 500_000;

/// Three programs under load, of which one lags.
struct Load {
    group: Group,
    leader: usize,
    lagging: usize,
    state_bytes: u64,
    /// The index of each program's saved state.
    saved: [u64; 3],
    /// The messages on their way to the lagging node, except urgent ones.
    link: VecDeque<InTransit>,
    /// The steps until the lagging node takes messages again.
    absent_for: usize,
    installed: usize,
}

struct InTransit {
    message: Message,
    /// The bytes that the link has yet to carry.
    bytes_left: usize,
}

impl Load {
    /// Runs one step, in which the link to the lagging node carries `link_bytes`.
    fn step(&mut self, mut link_bytes: usize) {
        self.group.node(self.leader).propose(vec![0; COMMAND_BYTES], 0);
        self.group.run(STEP_MILLIS);
        for member in 0..3 {
            self.handle_events(member);
        }

        self.absent_for = self.absent_for.saturating_sub(1);
        for message in mem::take(&mut self.group.held) {
            let is_for_lagging = message.to() == id(self.lagging);
            if is_for_lagging && self.absent_for > 0 {
                continue;
            }
            if is_for_lagging && !message.is_urgent() {
                self.link.push_back(InTransit { bytes_left: message.to_bytes().len(), message });
            } else {
                self.group.deliver([message]);
            }
        }

        while let Some(mut first) = self.link.pop_front() {
            if first.bytes_left > link_bytes {
                first.bytes_left -= link_bytes;
                self.link.push_front(first);
                break;
            }
            link_bytes -= first.bytes_left;
            self.group.deliver([first.message]);
        }
        self.group.delivered.clear();
    }

    fn handle_events(&mut self, member: usize) {
        for event in mem::take(&mut self.group.members[member].events) {
            let node = self.group.node(member);
            let saved = &mut self.saved[member];
            match event {
                Event::CompactionDue => {
                    *saved = node.status().applied;
                    node.compact(*saved);
                }
                Event::SnapshotRequested { by } => {
                    node.send_snapshot(by, *saved, io::repeat(7).take(self.state_bytes));
                }
                Event::SnapshotChunk(chunk) if chunk.is_last => {
                    *saved = chunk.index;
                    node.snapshot_installed(chunk.index);
                    self.installed += 1;
                    self.absent_for = (self.state_bytes / INSTALLED_BYTES_PER_STEP) as usize;
                }
                _ => {}
            }
        }
    }

    /// Returns the slots by which the lagging node is behind the leader.
    fn lag(&mut self) -> u64 {
        let leader = self.group.node(self.leader).status();
        let lagging = self.group.node(self.lagging).status();
        (leader.applied >> 16).saturating_sub(lagging.applied >> 16)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outcome {
    snapshots: usize,
    has_caught_up: bool,
}

const CAUGHT_UP_WITH_ONE_SNAPSHOT: Outcome = Outcome { snapshots: 1, has_caught_up: true };

/// Returns how many snapshots of `state_mib` a node installs, and whether it catches up within
/// `seconds`. The log must be compacted after each quarter of that size.
fn catch_up(configure: fn(&mut Config), state_mib: u64, link_mb: usize, seconds: usize) -> Outcome {
    let (mut group, [leader, _, lagging]) = Group::elect(configure);
    group.hold = Box::new(|_| true);
    let state_bytes = state_mib << 20;
    // The node returns shortly before the second compaction.
    let absent_for = state_bytes as usize * 15 / 32 / COMMAND_BYTES;
    let mut load = Load {
        group,
        leader,
        lagging,
        state_bytes,
        saved: [0; 3],
        link: VecDeque::new(),
        absent_for,
        installed: 0,
    };

    let link_bytes = link_mb * 1_000_000 / STEPS_PER_SECOND;
    for _ in 0..absent_for {
        load.step(link_bytes);
    }
    let steps = (0..seconds * STEPS_PER_SECOND).find(|_| {
        load.step(link_bytes);
        load.lag() < 10
    });

    let millis = steps.map(|steps| steps as u64 * STEP_MILLIS);
    println!("{state_mib} MiB at {link_mb} MB/s: caught up after {millis:?} ms");
    Outcome { snapshots: load.installed, has_caught_up: steps.is_some() }
}

#[test]
fn lagging_node_catches_up_under_load_with_one_snapshot() {
    let scaled_down = |config: &mut Config| {
        config.compact_after = 16 << 20;
        config.tuning.trailing_bytes = 4 << 20;
    };
    // On the slower link, the sender's program compacts twice before the node has caught up.
    for link_mb in [1000, 30] {
        assert_eq!(catch_up(scaled_down, 64, link_mb, 30), CAUGHT_UP_WITH_ONE_SNAPSHOT);
    }
}

#[test]
#[ignore = "it moves gigabytes"]
fn lagging_node_catches_up_with_256_mib_and_the_default_options() {
    for link_mb in [1000, 30] {
        assert_eq!(catch_up(|_| {}, 256, link_mb, 180), CAUGHT_UP_WITH_ONE_SNAPSHOT);
    }
}
