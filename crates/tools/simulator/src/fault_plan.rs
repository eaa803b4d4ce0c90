//! Fault plans: their generation from a seed, and the shrinking of failing ones.

use std::{fmt, time::Duration};

use protocol::{NodeId, Rng, Time};

use crate::Hardware;

/// The bounds between which a delay is drawn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DurationRange {
    /// The shortest delay.
    pub min: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl DurationRange {
    /// Returns the range from `min` to `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// Returns a random delay in the range.
    pub(crate) fn draw(self, rng: &mut Rng) -> Duration {
        rng.between(self.min, self.max)
    }
}

/// Prints `(4s, 5s)`, which keeps a fault short in a trace.
impl fmt::Debug for DurationRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.min, self.max).fmt(f)
    }
}

/// The baseline behavior of the network and the disks during a run.
#[derive(Clone, Debug)]
pub struct LinkProfile {
    /// The rate of message loss in each direction, per mille.
    pub loss: u64,
    /// The rate of message duplication, per mille.
    pub duplication: u64,
    /// The minimum and maximum message delay.
    pub delay: DurationRange,
    /// The rate of messages with ten times the delay, per mille.
    pub stragglers: u64,
    /// The minimum and maximum duration of a sync.
    pub sync_latency: DurationRange,
    /// The rate of syncs that stall for up to two seconds, per mille.
    pub stalls: u64,
    /// The time after which an unanswered call fails. On slow [`Hardware`], the real server's
    /// timeouts apply instead.
    pub call_timeout: Duration,
}

/// The delay range of [`Fault::Delay`] in random plans.
pub const LONG_DELAY: DurationRange =
    DurationRange::new(Duration::from_secs(4), Duration::from_secs(5));
/// The slowdown factor of [`Fault::Slow`] in random plans.
pub const SLOWDOWN: u32 = 10;

impl LinkProfile {
    /// Returns the profile of a lossless local network and fast disks.
    #[must_use]
    pub fn reliable() -> Self {
        Self {
            loss: 0,
            duplication: 0,
            delay: DurationRange::new(Duration::from_micros(40), Duration::from_micros(120)),
            stragglers: 0,
            sync_latency: DurationRange::new(
                Duration::from_micros(150),
                Duration::from_micros(400),
            ),
            stalls: 0,
            call_timeout: Duration::from_millis(300),
        }
    }

    /// Returns a profile that is worse than the reliable one in each of `classes`.
    ///
    /// Severities are random powers of two, so that mild and harsh runs are equally likely.
    fn random(rng: &mut Rng, classes: FaultClasses) -> Self {
        let mut profile = Self::reliable();
        if classes.contains(LOSS) {
            profile.loss = 1 << rng.below(8);
        }
        if classes.contains(DUPLICATION) {
            profile.duplication = 1 << rng.below(9);
        }
        if classes.contains(DELAY) {
            let longest = Duration::from_micros(100 << rng.below(9));
            profile.delay = DurationRange::new(
                Duration::from_micros(40),
                longest.max(Duration::from_micros(120)),
            );
            profile.stragglers = rng.below(50);
        }
        if classes.contains(SLOW_SYNC) {
            profile.sync_latency.max = Duration::from_micros(400 << rng.below(8));
            profile.stalls = rng.below(4);
        }
        profile
    }
}

/// A fault to inject, or the end of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node loses power, and with it some of its unsynced records.
    Crash(NodeId),
    /// The node restarts from its durable records.
    Restart(NodeId),
    /// All nodes crash at the same time.
    CrashAll,
    /// Messages in one direction of a link are dropped until `Heal`.
    Cut {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// Requests to the node are dropped until `Heal`. Replies to its own calls still arrive.
    Deaf(NodeId),
    /// Some messages to and from a node are dropped until `Heal`.
    Lossy {
        /// The node that loses messages.
        node: NodeId,
        /// The chance that a message is dropped, per mille.
        rate: u64,
    },
    /// Messages between different groups are dropped until `Heal`. Replaces all earlier cuts.
    Partition(Vec<Vec<NodeId>>),
    /// Messages in one direction of a link are delayed until `Heal`.
    Delay {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The range from which each message's delay is drawn.
        range: DurationRange,
    },
    /// Some messages in one direction of a link are held back until `Heal`. That includes messages
    /// in flight.
    Hold {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The chance that a message is held back, per mille.
        rate: u64,
    },
    /// Delivers some of the messages that a link holds back.
    Release {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The chance that a held message is delivered, per mille.
        rate: u64,
    },
    /// Ends all network faults. Messages that are still held back are lost.
    Heal,
    /// Restores all cut links to and from the node.
    Reconnect(NodeId),
    /// The node is suspended for this duration. Its inputs wait until it resumes.
    Pause(NodeId, Duration),
    /// Ends `Pause` early.
    Resume(NodeId),
    /// For this duration, each sync of the node takes up to 1.5 seconds longer.
    SlowDisk(NodeId, Duration),
    /// A node's processing, disk and clock slow down.
    Slow {
        /// The slow node.
        node: NodeId,
        /// How many times slower the node runs.
        factor: u32,
    },
    /// Ends `Slow`. The node's clock stays behind.
    RestoreSpeed(NodeId),
    /// From now on, a node's clock runs slow.
    Drift {
        /// The node that has the clock.
        node: NodeId,
        /// How many milliseconds longer a second on that clock takes.
        millis: u32,
    },
    /// The node crashes and loses access to its disk, so it refuses to restart.
    LoseDisk(NodeId),
    /// Ends `LoseDisk`. The disk's contents are intact.
    RestoreDisk(NodeId),
}

/// Describes the fault in a sentence, without the period.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash(node) => write!(f, "{node} loses power, and may lose unsynced records"),
            Self::Restart(node) => write!(f, "{node} is restarted"),
            Self::CrashAll => write!(f, "All nodes lose power"),
            Self::Cut { from, to } => write!(f, "The link from {from} to {to} is cut"),
            Self::Deaf(node) => write!(f, "{node} receives no more requests, only replies"),
            Self::Lossy { node, rate } => write!(f, "{node} loses {} % of its messages", rate / 10),
            Self::Partition(groups) => write!(f, "The network splits into {groups:?}"),
            Self::Delay { from, to, range: DurationRange { min, .. } } => {
                write!(f, "Messages from {from} to {to} take {min:?} or longer")
            }
            Self::Hold { from, to, .. } => {
                write!(f, "The link from {from} to {to} holds messages back")
            }
            Self::Release { from, to, .. } => {
                write!(f, "The link from {from} to {to} releases messages")
            }
            Self::Heal => write!(f, "All links work again"),
            Self::Reconnect(node) => write!(f, "The links of {node} are no longer cut"),
            Self::Pause(node, duration) => write!(f, "{node} is paused for {duration:?}"),
            Self::Resume(node) => write!(f, "{node} resumes"),
            Self::SlowDisk(node, duration) => write!(f, "{node}'s disk is slow for {duration:?}"),
            Self::Slow { node, factor } => write!(f, "{node} runs {factor} times slower"),
            Self::RestoreSpeed(node) => write!(f, "{node} runs at its usual speed"),
            Self::Drift { node, millis } => {
                write!(f, "{node}'s clock loses {millis} ms in each second")
            }
            Self::LoseDisk(node) => write!(f, "{node} loses its disk, so it cannot start again"),
            Self::RestoreDisk(node) => write!(f, "{node} gets its disk back"),
        }
    }
}

/// The faults of one simulation run.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    /// The seed for all other random choices in the run.
    pub seed: u64,
    /// The baseline behavior of the network and the disks.
    pub profile: LinkProfile,
    /// Slow links and disks. With `None`, the size of a message or record does not affect its delay.
    pub hardware: Option<Hardware>,
    /// The faults, ordered by time.
    pub faults: Vec<(Time, Fault)>,
    /// The time at which all faults are healed. The system must then finish its work.
    pub fault_phase_end: Time,
}

// Bit positions in `FaultClasses`. Bit 7 enables pauses and slow disks.
const LOSS: u64 = 0;
const DUPLICATION: u64 = 1;
const DELAY: u64 = 2;
const SLOW_SYNC: u64 = 3;
const CRASH: u64 = 4;
const PARTITION: u64 = 5;
const CUT: u64 = 6;

/// The classes of faults that a random plan may contain, with one bit for each class.
#[derive(Clone, Copy)]
struct FaultClasses(u64);

impl FaultClasses {
    fn random(rng: &mut Rng) -> Self {
        match rng.below(20) {
            0 => Self(0),
            1 => Self(1 << rng.below(8)),
            _ => Self(rng.next_u64()),
        }
    }

    fn contains(self, class: u64) -> bool {
        self.0 & (1 << class) != 0
    }

    fn is_empty(self) -> bool {
        self.0 == 0
    }
}

// Arbitrary numbers that derive independent random streams from one seed.
const COMMON_FAULTS_FORK: u64 = 0x57_0A_4D;
const RARE_FAULT_FORK: u64 = 0x0D_D1_7E;

impl FaultPlan {
    /// Returns a plan with a reliable network and no faults.
    #[must_use]
    pub fn fault_free(seed: u64, duration: Duration) -> Self {
        Self {
            seed,
            profile: LinkProfile::reliable(),
            hardware: None,
            faults: Vec::new(),
            fault_phase_end: Time::ZERO.plus(duration),
        }
    }

    /// Returns a plan whose fault classes, frequency and severity are derived from `seed`.
    ///
    /// One seed in twenty has no faults, and one in twenty has a single class.
    #[must_use]
    pub fn random(seed: u64, nodes: &[NodeId], duration: Duration) -> Self {
        let mut rng = Rng::new(seed).fork(COMMON_FAULTS_FORK);
        let mut plan = Self::fault_free(seed, duration);
        let classes = FaultClasses::random(&mut rng);
        plan.profile = LinkProfile::random(&mut rng, classes);

        // The interval between faults, and their duration, average from 30 ms to about 1 s.
        let mean_interval = Duration::from_millis(30 << rng.below(6));
        let mut start = Time::ZERO.plus(rng.between(Duration::from_millis(100), duration / 4));
        let end = Time::ZERO.plus(duration);
        while start < end {
            let node = random_node(&mut rng, nodes);
            plan.add_fault(&mut rng, start, mean_interval, node, nodes, classes);
            start = start.plus(rng.between(Duration::from_millis(5), mean_interval * 2));
        }

        if !classes.is_empty() {
            plan.add_rare_fault(seed, nodes, duration);
        }
        plan.faults.sort_by_key(|(time, _)| *time);
        plan
    }

    /// Adds random slow [`Hardware`] to the plan. Multiplies the time of each fault and the length
    /// of the fault phase by `factor`.
    #[must_use]
    pub fn on_slow_hardware(mut self, nodes: &[NodeId], factor: u64) -> Self {
        self.hardware = Some(Hardware::random(self.seed, nodes));
        self.fault_phase_end.0 *= factor;
        for (time, _) in &mut self.faults {
            time.0 *= factor;
        }
        self
    }

    /// Sometimes adds one rare fault: a delayed link, a deaf or slow node, a lost disk, or
    /// staggered isolation.
    fn add_rare_fault(&mut self, seed: u64, nodes: &[NodeId], duration: Duration) {
        let mut rng = Rng::new(seed).fork(RARE_FAULT_FORK);
        let node = random_node(&mut rng, nodes);
        let peer = random_node(&mut rng, nodes);
        let start = Time::ZERO.plus(rng.between(Duration::from_millis(50), duration / 2));
        let end = start.plus(rng.between(Duration::from_millis(100), duration / 2));

        let (fault, recovery) = match rng.below(16) {
            0 => (Fault::Delay { from: node, to: peer, range: LONG_DELAY }, Fault::Heal),
            1 => (Fault::Deaf(node), Fault::Heal),
            2 => (Fault::Slow { node, factor: SLOWDOWN }, Fault::RestoreSpeed(node)),
            3 => {
                self.faults.push((end, Fault::RestoreDisk(node)));
                // This restart must be refused, because the disk is still missing.
                self.faults.push((start.plus(Duration::from_millis(50)), Fault::Restart(node)));
                (Fault::LoseDisk(node), Fault::Restart(node))
            }
            4 | 5 => {
                self.add_staggered_isolation(&mut rng, nodes, start, end);
                return;
            }
            _ => return,
        };
        self.faults.push((start, fault));
        self.faults.push((end, recovery));
    }

    /// Isolates some nodes one by one and reconnects them in a different order, so that the
    /// majority keeps changing.
    fn add_staggered_isolation(&mut self, rng: &mut Rng, nodes: &[NodeId], start: Time, end: Time) {
        let half = end.since(start) / 2;
        let isolated: Vec<_> = nodes.iter().filter(|_| rng.chance(600)).collect();
        for node in isolated {
            let cut_at = start.plus(rng.between(Duration::ZERO, half));
            let reconnect_at = start.plus(half + rng.between(Duration::ZERO, half));
            for peer in nodes.iter().filter(|peer| *peer != node) {
                self.faults.push((cut_at, Fault::Cut { from: *node, to: *peer }));
                self.faults.push((cut_at, Fault::Cut { from: *peer, to: *node }));
            }
            self.faults.push((reconnect_at, Fault::Reconnect(*node)));
        }
    }

    /// Picks a fault class and, if it is enabled in `classes`, adds a fault and its recovery.
    fn add_fault(
        &mut self,
        rng: &mut Rng,
        start: Time,
        mean_interval: Duration,
        node: NodeId,
        nodes: &[NodeId],
        classes: FaultClasses,
    ) {
        // The four classes from `CRASH` on are timed faults. `chance(n)` is true `n` times in 1000.
        let class = CRASH + rng.below(4);
        if !classes.contains(class) {
            return;
        }

        let end = start.plus(rng.between(Duration::from_millis(5), mean_interval * 2));
        match class {
            CRASH if rng.chance(150) => {
                self.faults.push((start, Fault::CrashAll));
                for node in nodes {
                    let restart_at =
                        end.plus(rng.between(Duration::ZERO, Duration::from_millis(300)));
                    self.faults.push((restart_at, Fault::Restart(*node)));
                }
            }
            CRASH => {
                self.faults.push((start, Fault::Crash(node)));
                self.faults.push((end, Fault::Restart(node)));
            }
            PARTITION => {
                self.faults.push((start, Fault::Partition(random_partition(rng, nodes))));
                self.faults.push((end, Fault::Heal));
            }
            CUT => {
                let peer = random_node(rng, nodes);
                self.faults.push((start, Fault::Cut { from: node, to: peer }));
                if rng.chance(400) {
                    self.faults.push((start, Fault::Cut { from: peer, to: node }));
                }
                self.faults.push((end, Fault::Heal));
            }
            _ if rng.chance(500) => self.faults.push((start, Fault::Pause(node, end.since(start)))),
            _ => self.faults.push((start, Fault::SlowDisk(node, end.since(start)))),
        }
    }
}

fn random_node(rng: &mut Rng, nodes: &[NodeId]) -> NodeId {
    rng.pick(nodes)
}

/// Splits `nodes` randomly into two or three groups, some of which may be empty.
pub fn random_partition(rng: &mut Rng, nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
    let count = 2 + rng.below(2) as usize;
    let mut groups = vec![Vec::new(); count];
    for node in nodes {
        groups[rng.below(count as u64) as usize].push(*node);
    }
    groups
}

/// Minimizes a failing plan by removing ever smaller chunks of faults while `still_fails` holds.
///
/// Calls `still_fails` at most `max_runs` times.
pub fn shrink(
    mut plan: FaultPlan,
    mut max_runs: usize,
    mut still_fails: impl FnMut(&FaultPlan) -> bool,
) -> FaultPlan {
    let mut chunk_len = plan.faults.len().div_ceil(2);
    while chunk_len > 0 && max_runs > 0 {
        let mut start = 0;
        let mut has_shrunk = false;
        while start < plan.faults.len() && max_runs > 0 {
            let mut candidate = plan.clone();
            let end = (start + chunk_len).min(candidate.faults.len());
            candidate.faults.drain(start..end);

            max_runs -= 1;
            if still_fails(&candidate) {
                plan = candidate;
                has_shrunk = true;
            } else {
                start += chunk_len;
            }
        }

        if !has_shrunk {
            chunk_len /= 2;
        }
    }
    plan
}
