//! [`Instances`]: the interface of the 6.824 Paxos lab, on the same core as [`Node`].

use std::{collections::BTreeSet, time::Duration};

use crate::{
    Applied, Config, Error, Event, Fate, Message, Mode, Node, NodeId, RequestError, Slot, Storage,
    config::MAX_VALUE, core::LocalRequest,
};

/// A node that agrees on independent values, in slots that the program picks.
///
/// Any node may start any slot, in any order. A slot that no node starts stays undecided. For a log
/// of commands use [`Node`], which picks the slots and batches the commands.
///
/// The loop is that of a `Node`: wait for input for at most [`timeout`](Self::timeout), pass in all
/// of it, and call [`poll`](Self::poll) until it returns `None`. The first start of a group needs
/// all members, unless [`Config::can_found_with_majority`] is on. The example `instances` has three
/// nodes in memory, and `instances_tarpc` three processes with files.
///
/// ```
/// use paxos::{Config, Fate, Instances, MemoryStorage, NodeId, Slot};
///
/// let config = Config::explicit(NodeId(1), [NodeId(1)]);
/// let mut node = Instances::open(config, MemoryStorage::default())?;
/// node.start(Slot(4), "red")?;
/// # let started = std::time::Instant::now();
/// while node.status(Slot(4)) == Fate::Pending {
/// #   assert!(started.elapsed().as_secs() < 30, "no decision");
///     std::thread::sleep(node.timeout());
///     while let Some(message) = node.poll()? { /* Send it to `message.to()`. */ }
/// }
/// assert_eq!(node.status(Slot(4)), Fate::Decided("red".into()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Instances<S> {
    node: Node<S, ()>,
    /// The undecided slots that were started here, and some that have been decided since. The core
    /// sees a start only in `poll`, which is too late to refuse it.
    started: BTreeSet<Slot>,
}

impl<S: Storage> Instances<S> {
    /// Starts a node from `storage`, in [`Mode::Explicit`]. [`Config::explicit`] has the defaults
    /// for that mode.
    ///
    /// # Errors
    ///
    /// As for [`Node::open`].
    pub fn open(config: Config, storage: S) -> Result<Self, Error> {
        let config = Config { mode: Mode::Explicit, ..config };
        let node = Node::open(config, storage, Applied::NOTHING)?;
        Ok(Self { node, started: BTreeSet::new() })
    }

    /// Proposes `value` for `slot` without waiting. Another node's value may win.
    ///
    /// The node retries until the slot is decided or the node restarts. The call does nothing if
    /// the slot is decided, forgotten, or already started on this node.
    ///
    /// # Errors
    ///
    /// `TooLarge` beyond [`MAX_VALUE`] or [`Slot::MAX`]. `Busy` while
    /// [`max_undecided_slots`](crate::Tuning::max_undecided_slots) of the slots started here are undecided.
    pub fn start(&mut self, slot: Slot, value: impl Into<Vec<u8>>) -> Result<(), RequestError> {
        let core = self.node.raw.core();
        let value = value.into();
        if value.len() > MAX_VALUE || slot > Slot::MAX {
            return Err(RequestError::TooLarge);
        }
        if core.fate(slot) != Fate::Pending || self.started.contains(&slot) {
            return Ok(());
        }

        // Decided slots leave `started` only here, when the set has reached its limit.
        let limit = core.config.tuning.max_undecided_slots;
        if self.started.len() >= limit {
            self.started.retain(|slot| core.fate(*slot) == Fate::Pending);
            if self.started.len() >= limit {
                return Err(RequestError::Busy);
            }
        }

        self.started.insert(slot);
        self.node.raw.submit(LocalRequest::Start(slot, value.into()));
        Ok(())
    }

    /// Returns what this node knows about `slot`, without asking its peers. After a restart, a
    /// decided slot can be `Pending` until the node has learned its value again.
    #[must_use]
    pub fn status(&self, slot: Slot) -> Fate {
        self.node.raw.core().fate(slot)
    }

    /// Declares that this node's program no longer needs `slot` or any lower one. A slot is
    /// forgotten once all members are done with it. Repeat the call after a restart.
    pub fn done(&mut self, slot: Slot) {
        self.node.raw.submit(LocalRequest::Done(slot));
    }

    /// Returns the lowest slot that is not forgotten.
    #[must_use]
    pub fn min(&self) -> Slot {
        self.node.raw.core().chosen_log().floor()
    }

    /// Returns the highest slot that this node has seen or forgotten.
    #[must_use]
    pub fn max(&self) -> Option<Slot> {
        let last_seen = self.node.raw.core().max_slot();
        let last_started = self.started.last().copied();
        // After a restart, the log no longer holds the forgotten slots.
        let last_forgotten = self.min().0.checked_sub(1).map(Slot);
        [last_seen, last_started, last_forgotten].into_iter().flatten().max()
    }

    /// See [`Node::receive`].
    pub fn receive(&mut self, message: Message) {
        self.node.receive(message);
    }

    /// See [`Node::report_unreachable`].
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.node.report_unreachable(peer);
    }

    /// Like [`Node::poll`], but returns only the messages to send.
    ///
    /// # Errors
    ///
    /// As for [`Node::poll`].
    pub fn poll(&mut self) -> Result<Option<Message>, Error> {
        while let Some(event) = self.node.poll()? {
            if let Event::Send(message) = event {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// See [`Node::timeout`].
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.node.timeout()
    }
}
