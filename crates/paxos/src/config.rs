//! Options and limits of a Paxos node.

use std::{collections::BTreeMap, time::Duration};

use protocol::NodeId;

use crate::{
    Slot,
    agreement::{MAX_ADDRESS_BYTES, MAX_VOTERS},
};

/// The maximum size of a value or command, in bytes: 1 MiB of data plus 16 KiB for its encoding.
pub const MAX_VALUE: usize = (1 << 20) + (16 << 10);

/// The maximum size of a command passed to [`Node::propose`](crate::Node::propose), in bytes.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;

/// The upper limit of [`Tuning::max_batch_commands`]. An index has 16 bits for the place in a batch.
pub(crate) const MAX_BATCH_COMMANDS: usize = u16::MAX as usize;

/// The way values are assigned to slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Independent instances: the caller picks each slot, and unused slots stay undecided.
    Explicit,
    /// A replicated log: the leader picks each slot, and a new leader fills gaps with no-ops.
    Append,
}

/// The configuration of one node. Start with [`Config::new`]; few programs need to change more.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id of this node.
    pub me: NodeId,
    /// The voters that found the group, including this node: at most [`MAX_VOTERS`]. Empty for a node
    /// that [joins](Self::join). Once the node has a membership, this option is ignored.
    pub members: Vec<NodeId>,
    /// The addresses at which the members reach each other. Default: none.
    ///
    /// This node's own entry goes into the membership when it founds or joins the group. An entry that
    /// differs from that of the last start overrides the membership's, until that member is moved.
    pub addresses: BTreeMap<NodeId, String>,
    /// Whether all [`addresses`](Self::addresses) override the membership's, even those that are the
    /// same as at the last start. Default: `false`.
    ///
    /// Set it if the program looks the addresses up before each start. For example, a member is
    /// configured at A, is moved to B, and returns to A. Without this option, a restarted node takes
    /// its entry A to be outdated, and calls B.
    pub are_addresses_current: bool,
    /// A description of the initial state, such as the checksum of the database from which the group
    /// starts. Default: empty.
    ///
    /// Founders with different origins do not form a group, and a node with another origin cannot
    /// [join](Self::join). Only these descriptions are compared, and not the states.
    pub origin: String,
    /// Whether a majority of the [`members`](Self::members) is enough for the first start of the group.
    /// The other founders catch up when they arrive. Default: `false`, which needs all members.
    ///
    /// **An emptied storage can then break agreement,** as in most Raft libraries. The founders do not
    /// note each other's storage, so a founder that has lost its log looks like one that starts late.
    /// For example, nodes 1 and 2 commit a command while node 3 is down. Node 1 stops, and node 2
    /// returns with an empty storage. Nodes 2 and 3 can now commit another command at the same index.
    /// Node 2 gets [`StorageLost`](crate::Error::StorageLost) only once it reaches a peer that knows of
    /// a lost vote. So never start a founder again after it has lost its storage.
    ///
    /// Two groups with the same `members`, `mode` and [`origin`](Self::origin) also accept each
    /// other's messages. Give each group an `origin` of its own.
    ///
    /// A late founder asks only the other founders. So start it or remove it before the last of them is
    /// replaced, or it waits for ever.
    ///
    /// All founders must have the same value at their first start. Turning the option off afterwards
    /// restores neither protection. A node that [joins](Self::join) ignores it.
    pub can_found_with_majority: bool,
    /// The way values are assigned to slots. Default: `Append`.
    pub mode: Mode,
    /// Whether this node may become the leader. Default: `true`.
    ///
    /// Turn it off for a tie-breaker, such as a small machine in a third site. The node still votes,
    /// stores the log and supplies snapshots, but it never campaigns, and no leader hands over to it.
    /// Give it the same timeouts as the others, because they ask it whether the leader has failed.
    ///
    /// In both modes, the group makes progress only while a voter that can lead reaches a majority.
    /// The last such voter cannot be removed: it finds no successor, and answers `NotLeader`. A node
    /// that cannot lead refuses to start as the only voter, and to
    /// [become the only voter](crate::Node::force_membership). The option may change at each start.
    pub can_lead: bool,
    /// Whether a leader answers reads without asking a majority while it holds a lease. Default:
    /// `false`.
    ///
    /// A lease lasts one [`Tuning::election_timeout`], and a failed leader is not replaced before it
    /// is over. Reads may be stale if the leader's clock stands still or runs more than
    /// [10 %](crate::core::MAX_CLOCK_DRIFT_PERCENT) slower than a follower's. Members may differ in
    /// this option: a lease needs it on a majority that includes the leader.
    pub leader_lease: bool,
    /// The time after which a [`Node`](crate::Node) fails an unfinished request. Default: 5 s.
    pub request_timeout: Duration,
    /// The growth of the log, in bytes, after which a [`Node`](crate::Node) reports
    /// [`CompactionDue`](crate::Event::CompactionDue). Default: 64 MiB.
    pub compact_after: u64,
    /// The seed of a [`RawNode`](crate::raw_node::RawNode)'s randomness, for simulations. Use another one at
    /// each start, because the id of a new storage is drawn from it. Default: `None`, a random seed.
    pub seed: Option<u64>,
    /// The timeouts and limits of the protocol, which few programs change.
    pub tuning: Tuning,
}

impl Config {
    /// Returns the default configuration of node `me`, which founds a replicated log with `members`.
    /// These include `me`, and must be the same set on all of them.
    #[must_use]
    pub fn new(me: NodeId, members: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            me,
            members: members.into_iter().collect(),
            addresses: BTreeMap::new(),
            are_addresses_current: false,
            origin: String::new(),
            can_found_with_majority: false,
            mode: Mode::Append,
            can_lead: true,
            leader_lease: false,
            request_timeout: Duration::from_secs(5),
            compact_after: 64 << 20,
            seed: None,
            tuning: Tuning::default(),
        }
    }

    /// Returns the default configuration of a node that waits until an existing group adds it. `me`
    /// must be an id that the group has never used.
    #[must_use]
    pub fn join(me: NodeId) -> Self {
        Self::new(me, [])
    }

    /// Returns this configuration with [`addresses`](Self::addresses).
    #[must_use]
    pub fn with_addresses(
        self,
        addresses: impl IntoIterator<Item = (NodeId, impl ToString)>,
    ) -> Self {
        let addresses =
            addresses.into_iter().map(|(node, address)| (node, address.to_string())).collect();
        Self { addresses, ..self }
    }

    /// Returns the default configuration for [`Mode::Explicit`].
    #[must_use]
    pub fn explicit(me: NodeId, members: impl IntoIterator<Item = NodeId>) -> Self {
        let tuning = Tuning { max_in_flight_per_peer: 64, ..Tuning::default() };
        Self { mode: Mode::Explicit, tuning, ..Self::new(me, members) }
    }

    /// Checks that the options are consistent.
    ///
    /// # Errors
    ///
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut sorted = self.members.clone();
        sorted.sort_unstable();
        sorted.dedup();
        if sorted.len() != self.members.len() {
            return Err(ConfigError::DuplicateMember);
        }
        if !sorted.is_empty() && !sorted.contains(&self.me) {
            return Err(ConfigError::NotAMember(self.me));
        }
        if sorted.len() > MAX_VOTERS {
            return Err(ConfigError::TooManyMembers(sorted.len()));
        }

        if self.addresses.values().any(|address| address.len() > MAX_ADDRESS_BYTES) {
            return Err(ConfigError::AddressTooLong);
        }
        self.tuning.validate()
    }
}

/// The timeouts and limits of the protocol, which few programs change.
///
/// ```
/// use paxos::{Config, NodeId};
///
/// let mut config = Config::new(NodeId(1), (1..=3).map(NodeId));
/// config.tuning.election_timeout = std::time::Duration::from_secs(2);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// The interval between a leader's heartbeats, and between a follower's health checks
    /// (*probes*) of its leader. Default: 75 ms.
    pub heartbeat_interval: Duration,
    /// The time without contact to a healthy leader after which a follower starts a pre-vote.
    ///
    /// Each timeout is randomized to between 1 and 1.5 times this value. Default: 500 ms, because a
    /// sync can take 230 ms on some disks.
    pub election_timeout: Duration,
    /// The duration of a pre-vote, in which a node probes all peers. The pre-vote is
    /// repeated if no majority has replied by then. The timeout of a first campaign is four times
    /// this value. Default: 150 ms.
    pub probe_timeout: Duration,
    /// The time a proposal may stay undecided before the leader reports itself unhealthy, not
    /// counting the transfer of large values. A new leader also steps down if its catch-up makes no
    /// progress for this long. Neither applies to a delay that slow disks cause. Default: 1 s.
    pub stall_timeout: Duration,
    /// The time a leader waits to piggyback newly chosen slots on an `Accept`. If no `Accept` is
    /// sent in that time, a heartbeat announces the slots.
    ///
    /// A node also waits this long for a missing value before it fetches it. Default: 5 ms.
    pub commit_linger: Duration,
    /// The maximum number of undecided batches in `Append` mode. A new leader proposes as many
    /// recovered values at once as fit into this many full batches.
    ///
    /// Default: 2. A limit of 4 halved the batch size and cost a sixth more CPU time per command at
    /// 256 clients. A leader that waits for slow disks adds a batch each half second, up to
    /// [`max_in_flight_per_peer`](Self::max_in_flight_per_peer).
    pub max_in_flight_batches: usize,
    /// The maximum number of undecided slots in `Explicit` mode. In `Append` mode, the maximum
    /// distance between a new proposal and the oldest undecided one. Default: 1,024.
    pub max_undecided_slots: usize,
    /// The maximum number of unanswered `Accept` calls to one peer. Default: 8, but
    /// [`Config::explicit`] sets 64.
    pub max_in_flight_per_peer: usize,
    /// The maximum number of commands in a batch, up to 65,535. Default: 1,024.
    pub max_batch_commands: usize,
    /// The maximum size of a batch, unless its only command is larger. Default: 1 MiB.
    pub max_batch_bytes: usize,
    /// The maximum number of queued commands, and separately of pending reads. Further requests get
    /// `Busy`. A [`Node`](crate::Node) counts all unfinished requests together. Default: 16,384.
    pub max_queue_commands: usize,
    /// The maximum total size of queued commands, and separately of pending reads. Default: 32 MiB.
    pub max_queue_bytes: usize,
    /// The maximum total size of the values in a `Promise` or `FetchReply`, unless its only value
    /// is larger. Default: 1 MiB.
    pub max_page_bytes: usize,
    /// The number of extra slots kept when the log is truncated, so that a slightly lagging peer
    /// needs no snapshot. Default: 1,024.
    pub trailing_slots: u64,
    /// The maximum total size of the values in the `trailing_slots`. Default: 16 MiB.
    pub trailing_bytes: usize,
    /// The total size of the values that a lagging node votes for while it can deliver none. It then
    /// catches up before it votes again. Default: 512 MiB.
    pub max_backlog_bytes: usize,
    /// The bytes by which the log of a [`Node`](crate::Node) may grow while a compaction waits for a
    /// peer that needs a snapshot. The log is in memory. Default: 1 GiB.
    ///
    /// It must exceed what the group writes while a peer downloads the snapshot, loads it and catches
    /// up: with 5 MB/s and three minutes, that is 900 MB. At this bound the log is compacted, both
    /// nodes log a warning, and the peer starts over.
    pub max_held_bytes: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(75),
            election_timeout: Duration::from_millis(500),
            probe_timeout: Duration::from_millis(150),
            stall_timeout: Duration::from_secs(1),
            commit_linger: Duration::from_millis(5),
            max_in_flight_batches: 2,
            max_undecided_slots: 1024,
            max_in_flight_per_peer: 8,
            max_batch_commands: 1024,
            max_batch_bytes: 1 << 20,
            max_queue_commands: 16_384,
            max_queue_bytes: 32 << 20,
            max_page_bytes: 1 << 20,
            trailing_slots: 1024,
            trailing_bytes: 16 << 20,
            max_backlog_bytes: 512 << 20,
            max_held_bytes: 1 << 30,
        }
    }
}

impl Tuning {
    /// Returns the defaults for a process that may use `bytes` of memory. The
    /// [backlog](Self::max_backlog_bytes) then takes at most a sixteenth of that memory, and the
    /// [held log](Self::max_held_bytes) at most a quarter.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        let default = Self::default();
        let backlog_bytes = usize::try_from(bytes / 16).unwrap_or(usize::MAX);
        Self {
            max_backlog_bytes: default.max_backlog_bytes.min(backlog_bytes),
            max_held_bytes: default.max_held_bytes.min(bytes / 4),
            ..default
        }
    }

    fn validate(&self) -> Result<(), ConfigError> {
        let counts = [
            self.max_in_flight_batches,
            self.max_undecided_slots,
            self.max_in_flight_per_peer,
            self.max_batch_commands,
        ];
        if counts.contains(&0) || self.heartbeat_interval.is_zero() || self.probe_timeout.is_zero()
        {
            return Err(ConfigError::ZeroValue);
        }

        if self.max_batch_commands > MAX_BATCH_COMMANDS
            || self.max_batch_bytes.max(self.max_page_bytes) > MAX_COMMAND_BYTES
        {
            return Err(ConfigError::BatchTooLarge);
        }

        if self.heartbeat_interval * 4 > self.election_timeout {
            return Err(ConfigError::ElectionTimeoutTooShort);
        }
        Ok(())
    }
}

/// An invalid [`Config`], or a state from which a node cannot start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// `members` contains a node twice.
    #[error("a member is listed twice: list each node once")]
    DuplicateMember,
    /// `members` does not contain this node.
    #[error("{0} is not among the members: add it, or use a member's id")]
    NotAMember(NodeId),
    /// There are more than [`MAX_VOTERS`] members.
    #[error("too many members: {0}, but the maximum is {MAX_VOTERS}")]
    TooManyMembers(usize),
    /// An address exceeds [`MAX_ADDRESS_BYTES`].
    #[error("an address has more than {MAX_ADDRESS_BYTES} bytes")]
    AddressTooLong,
    /// The log was created with another node id or another mode.
    #[error("the log belongs to another node id or mode: use its original configuration")]
    WrongLog,
    /// The application has a state but the log has no record, so the node has lost its votes.
    #[error("the node has a snapshot but its log is empty, so it must not vote: replace the node")]
    LogLost,
    /// A limit or interval that must be positive is zero.
    #[error(
        "max_in_flight_batches, max_undecided_slots, max_in_flight_per_peer, max_batch_commands, \
         heartbeat_interval and probe_timeout must not be 0"
    )]
    ZeroValue,
    /// A batch or a page would not fit in a message.
    #[error(
        "max_batch_commands must not exceed {MAX_BATCH_COMMANDS}, and max_batch_bytes and \
         max_page_bytes must not exceed 1 MiB"
    )]
    BatchTooLarge,
    /// This node is new, and the given peer differs in `members`, `mode`, `origin` or
    /// `can_found_with_majority`.
    #[error(
        "{0} has other members or another mode than this new node, or differs in origin or \
         can_found_with_majority: correct the configuration, and empty the storage of each new \
         node whose configuration changes"
    )]
    PeerDiffers(NodeId),
    /// The election timeout is shorter than four heartbeat intervals, so followers would suspect a
    /// healthy leader.
    #[error("election_timeout must be at least four times heartbeat_interval")]
    ElectionTimeoutTooShort,
    /// This node is the only voter and [`Config::can_lead`] is off, so the group could have no leader.
    #[error("the only voter of a group must lead: turn can_lead on until there is another voter")]
    OnlyVoterCannotLead,
    /// The application's state is older than the start of the log, and the group has no other member
    /// that could supply the slots in between.
    #[error(
        "the log starts at slot {floor}, but the newest intact snapshot ends at {applied}: restore \
         a backup"
    )]
    LogTruncated {
        /// The first slot in the log.
        floor: Slot,
        /// The first slot that the application's state does not cover.
        applied: Slot,
    },
}
