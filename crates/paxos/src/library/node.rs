//! [`Node`]: a [`RawNode`] with a storage and a clock.

use std::{
    fmt,
    io::{self, Read},
    time::{Duration, Instant},
};

use protocol::{NodeId, SuspendedTime, Time};

use crate::{
    Applied, Config, Error, Event, MembershipChange, Message, NodeStatus, Storage,
    raw_node::{RawNode, Work},
};

/// The time between two calls of [`Storage::check`].
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// One member of a group that agrees on a sequence of commands.
///
/// The program supplies the network, the storage `S`, and the state to which it applies the
/// commands. `C` is its means to answer a client, such as the sender of a channel.
///
/// The program runs a loop. In each *turn* of that loop, it:
///
/// 1. waits for input, at most for [`timeout`](Self::timeout);
/// 2. passes all input that has arrived to [`receive`](Self::receive), [`propose`](Self::propose)
///    and [`read`](Self::read);
/// 3. calls [`poll`](Self::poll) and handles the [`Event`], until there is none left.
///
/// The input of one turn shares a write, so passing in one input per turn costs one sync each.
///
/// ```
/// use paxos::{Applied, Config, Event, MemoryStorage, Node, NodeId};
///
/// let config = Config::new(NodeId(1), [NodeId(1)]);
/// let mut node = Node::open(config, MemoryStorage::default(), Applied::NOTHING)?;
/// node.propose("hello", "first client");
/// loop {
///     match node.poll()? {
///         Some(Event::Committed { command, client, .. }) => {
///             assert_eq!(command, "hello");
///             assert_eq!(client, Some("first client"));
///             break;
///         }
///         Some(Event::Failed { error, .. }) => panic!("{error}"),
///         Some(_) => {}
///         None => std::thread::sleep(node.timeout()),
///     }
/// }
/// # Ok::<(), paxos::Error>(())
/// ```
///
/// # Threads
///
/// A node starts no threads, and is `Send` if `S` and `C` are. `open` and `poll` wait for the
/// storage, so give the node a thread of its own, also in an async program. A leader whose write
/// hangs is silent, and another node takes over. The same happens if commands take too long to
/// apply. In that case pass all events except `Send` to another thread, through one queue, and
/// call [`set_behind`](Self::set_behind) while that queue is long.
///
/// # Crashes
///
/// The process may crash at any time, and dropping a node has the same effect. The clients of
/// unfinished requests are dropped with the node; their commands may still be committed. The
/// storage is dropped with the node, so it can be opened again at once.
pub struct Node<S, C> {
    pub(crate) raw: RawNode<C>,
    storage: S,
    opened_at: Instant,
    suspended: SuspendedTime,
    /// The time of the next [`Storage::check`].
    check_at: Time,
}

impl<S: Storage, C> Node<S, C> {
    /// Creates a node with an empty storage, or restarts it with its earlier one.
    ///
    /// `applied` is the last command in the program's durable state, or [`Applied::NOTHING`] if it
    /// starts with its initial state. All later commands are reported again, without clients. A state
    /// of another group gets [`Error::ForeignState`]: here, or from `poll` once the node has joined. With
    /// an empty storage, any state but the initial one gets [`Error::StorageLost`] from `poll`.
    ///
    /// If the log begins after `applied`, for example because a snapshot was damaged, the node votes
    /// as usual and fetches a peer's snapshot or commands. See also [`Event::StateMissing`].
    ///
    /// The first start of a group needs all members, because each notes the storage of the others.
    /// From then on a majority is enough; see also [`Config::can_found_with_majority`]. A node with
    /// [`Config::join`] waits until it is [added](Self::change_membership).
    ///
    /// # Errors
    ///
    /// If `config` is invalid, the storage fails, or it does not fit `config` or `applied`.
    pub fn open(config: Config, mut storage: S, applied: Applied) -> Result<Self, Error> {
        Ok(Self {
            raw: RawNode::open(config, storage.load()?, applied)?,
            storage,
            opened_at: Instant::now(),
            suspended: SuspendedTime::default(),
            check_at: Time::ZERO,
        })
    }

    /// Passes in a message from a peer. Messages for other nodes or from other groups are ignored.
    ///
    /// Until the first start of its group is complete, a node cannot recognize another group with
    /// the same node ids. A message from such a group can make [`poll`](Self::poll) fail.
    pub fn receive(&mut self, message: Message) {
        self.raw.receive(message);
    }

    /// Reports that a message for `peer` was lost, because the connection broke or was refused.
    ///
    /// Call it at once, and for each such message. The node stops waiting for that peer's replies, so
    /// a leader whose process has died is replaced without an election timeout. Reports are optional,
    /// and a wrong one is safe: it makes the node repeat its unanswered messages.
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.raw.report_unreachable(peer);
    }

    /// Asks the group to commit `command`. `client` comes back in [`Event::Committed`] or
    /// [`Event::Failed`].
    ///
    /// | situation | [error](crate::RequestError) |
    /// |---|---|
    /// | another node leads; followers do not forward | `NotLeader(Some(leader))` |
    /// | no leader was found within [`Config::request_timeout`] | `NotLeader(None)` |
    /// | this leader stepped down before it sent the command | `NotLeader` |
    /// | it stepped down later, or no majority answered in time | `OutcomeUnknown` |
    /// | too many requests are unfinished | `Busy` |
    /// | the command exceeds 1 MiB | `TooLarge` |
    ///
    /// After `OutcomeUnknown` the command may still be committed, so a retry can apply it twice. To
    /// prevent that, put a request id into each command and let the state ignore repeated ids.
    pub fn propose(&mut self, command: impl Into<Vec<u8>>, client: C) {
        self.raw.propose(command, client);
    }

    /// Starts a linearizable read, which writes nothing to the log. Only the leader serves reads.
    ///
    /// `client` comes back in [`Event::ReadReady`], or in [`Event::Failed`] with `NotLeader` or
    /// `Busy`. If there are several kinds of query, make the query a part of `C`.
    pub fn read(&mut self, client: C) {
        self.raw.read(client);
    }

    /// Asks this leader to hand over to the voter `to`. Before a shutdown, use [`resign`](Self::resign).
    ///
    /// The leader finishes the commands that it has sent. Later ones fail with `NotLeader`. If `to`
    /// is down, [cannot lead](Config::can_lead) or does not catch up within two election timeouts,
    /// the leader carries on. The call has no effect on a follower, or if `to` is no voter.
    ///
    /// [`Event::LeaderChanged`] normally reports `None` first, then `to`. No event reports a failure:
    /// if [`leader`](Self::leader) is not `to` after five election timeouts, repeat the call on the
    /// current leader or choose another member.
    pub fn transfer_leadership(&mut self, to: NodeId) {
        self.raw.transfer_leadership(to);
    }

    /// Prepares a shutdown. This node never becomes the leader again. If it is the leader, it hands
    /// over to the first voter that can take over.
    ///
    /// Keep the loop running until [`leader`](Self::leader) names another node, but at most for two
    /// election timeouts. That spares the group an election timeout.
    pub fn resign(&mut self) {
        self.raw.resign();
    }

    /// Asks this leader to change the membership, whose present [number](crate::Membership::number)
    /// must be `expected`. `client` comes back in [`Event::MembershipChanged`] or [`Event::Failed`].
    ///
    /// A new node is opened with [`Config::join`] and the group's initial state. Add it as a learner,
    /// with the [`member`](crate::Status::member) in its status, and promote it once it has caught up.
    /// A removed node's `poll` returns [`Error::Removed`].
    ///
    /// The errors are those of [`propose`](Self::propose), and
    /// [`Refused`](crate::RequestError::Refused) for a change that is invalid or would endanger the
    /// majority. Because of `expected`, a repeat is safe also after `OutcomeUnknown`. A leader that is
    /// asked to remove itself hands over instead, and fails the request with `NotLeader`.
    pub fn change_membership(&mut self, expected: u64, change: MembershipChange, client: C) {
        self.raw.change_membership(expected, change, client);
    }

    /// Makes this member the only voter, after its group has lost a majority for good.
    ///
    /// **Committed commands may be lost**, so pick the survivor that has committed most, stop all other
    /// members, and call this once. They get [`Error::LeftBehind`] if they ever reach the new group.
    ///
    /// Returns `false` and does nothing if the node is no member, is installing a snapshot, or has a
    /// state that ends before or after its log. Then pick another survivor or another state. It also
    /// returns `false` if [`Config::can_lead`] is off; restart the node with that option on.
    /// Otherwise the change is durable once the node reports itself as the leader.
    #[must_use]
    pub fn force_membership(&mut self) -> bool {
        self.raw.force_membership()
    }

    /// Returns the address to which to send the messages for `node`, if one is known. Addresses come
    /// from [`Config::addresses`] and from the membership.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.raw.address(node)
    }

    /// Returns the next event, or `None` at the end of the turn.
    ///
    /// The node handles the input, then the timers that are due. It returns the events that need no
    /// write, messages first, so that the followers write at the same time as the leader. It then
    /// writes the records of the turn, and returns what had to wait for them, such as votes.
    ///
    /// # Errors
    ///
    /// If the storage fails, or the group refuses this node or has removed it. All later calls fail too.
    pub fn poll(&mut self) -> Result<Option<Event<C>>, Error> {
        // A lease must also expire while the machine is suspended, when `Instant` may stand still.
        if self.raw.core().config.leader_lease {
            self.suspended.update();
        }

        if self.now() >= self.check_at {
            self.storage.check().map_err(|error| self.fail(error))?;
            self.check_at = self.now().plus(CHECK_INTERVAL);
        }

        loop {
            match self.raw.poll(self.now())? {
                None => return Ok(None),
                Some(Work::Event(event)) => return Ok(Some(event)),
                Some(Work::Disk(job)) => {
                    let done = job.run(&mut self.storage).map_err(|error| self.fail(error))?;
                    self.raw.disk_done(done);
                }
            }
        }
    }

    /// Stops the node for good, and returns the error to report.
    fn fail(&mut self, error: io::Error) -> Error {
        let error = Error::Storage(error);
        self.raw.fail(error.duplicate());
        error
    }

    /// Returns how long the program may wait for input before it calls [`poll`](Self::poll). The
    /// result is zero while events may be left.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.raw.deadline().min(self.check_at).since(self.now())
    }

    /// Promises that the program's state up to `index` survives a crash, so the log may drop those
    /// commands. Until this call the state need not be durable, because the log repeats it.
    ///
    /// The log keeps the batch of `index` and up to
    /// [`trailing_slots`](crate::Tuning::trailing_slots) earlier ones (1,024 by default), so a
    /// short log does not shrink. Set that option to 0 to test snapshots. While a peer downloads a
    /// snapshot, loads it and catches up, compaction waits, for at most
    /// [`max_held_bytes`](crate::Tuning::max_held_bytes) of further log.
    ///
    /// A program that compacts must handle [`Event::SnapshotRequested`] and
    /// [`Event::SnapshotChunk`]. If it opens the node with a lower `applied` again, it needs a peer.
    ///
    /// # Panics
    ///
    /// If `index` is beyond the last command that the program has received.
    pub fn compact(&mut self, index: u64) {
        self.raw.compact(index);
    }

    /// Answers [`Event::SnapshotRequested`] with `data`, the program's state up to exactly `index`.
    /// The state should be at least as new as the last one passed to [`compact`](Self::compact).
    ///
    /// `poll` reads `data` as fast as the peer handles it. After `WouldBlock` it tries again
    /// shortly. After any other error the peer starts over, perhaps with another node. The call has
    /// no effect if `to` no longer waits or is already receiving a snapshot.
    pub fn send_snapshot(&mut self, to: NodeId, index: u64, data: impl Read + Send + 'static) {
        self.raw.send_snapshot(to, index, data);
    }

    /// Reports that the received snapshot is durable and has replaced the program's state.
    ///
    /// Between the last chunk and this call, the node votes but does not lead. It holds back
    /// `Committed`, `ReadReady` and `CompactionDue`.
    ///
    /// # Panics
    ///
    /// If `index` is not that of the snapshot whose last chunk has just come.
    pub fn snapshot_installed(&mut self, index: u64) {
        self.raw.snapshot_installed(index);
    }

    /// Reports that the received snapshot is unusable, for example because it fails the program's own
    /// check. Call it instead of [`snapshot_installed`](Self::snapshot_installed), with the old state
    /// still in place.
    ///
    /// Both nodes log `reason`, and this one asks another peer. It keeps asking until the program
    /// accepts a snapshot.
    ///
    /// # Panics
    ///
    /// Unless the last chunk of a snapshot has just come. A program that sees the fault in an earlier
    /// chunk ignores the chunks up to the last.
    pub fn refuse_snapshot(&mut self, reason: impl fmt::Display) {
        self.raw.refuse_snapshot(reason);
    }

    /// Reports whether the program needs long for the commands that it has received, such as a second
    /// or more. Only a program that applies them on another thread can be behind.
    ///
    /// Such a node would answer no request as the leader. So it refuses a transfer of the leadership,
    /// lets the others campaign first, and is not promoted if it is a learner. If it leads and stays
    /// behind for two election timeouts, it hands over to a voter that can lead and is not behind. While
    /// there is none, it keeps leading. A node hands over for this reason at most once in 40 election
    /// timeouts, so that an overloaded group does not elect all the time.
    pub fn set_behind(&mut self, is_behind: bool) {
        self.raw.set_behind(is_behind);
    }

    /// Returns the leader with which this node has contact. A newer leader may already exist.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.raw.leader()
    }

    /// Returns a summary of the node's state for monitoring.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.raw.status()
    }

    /// Stops the node as a crash would, and returns its storage.
    pub fn into_storage(self) -> S {
        self.storage
    }

    pub(crate) fn now(&self) -> Time {
        Time::ZERO.plus(self.suspended.total() + self.opened_at.elapsed())
    }
}

impl<S, C> fmt::Debug for Node<S, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.raw.status()).finish()
    }
}
