//! A consensus protocol of your own design. `docs/projects/consensus.md` has the contract and the stages.
//!
//! A *core* does no I/O. It gets each input with the time, and answers through `fx`:
//!
//! | call | effect |
//! |---|---|
//! | `fx.save(record)` | appends a record to this node's disk |
//! | `fx.send(peer, request)` | calls a peer, once all records saved so far are durable |
//! | `fx.reply(responder, reply)` | answers a peer, once all records saved so far are durable |
//! | `fx.reply_to_self(reply)` | gives this core an `Input::Reply`, once those records are durable |
//! | `fx.output_immediately(output)` | tells the replica above the core something |
//! | `fx.truncate_log(lsn)` | frees the records before the one for which `save` has returned `lsn` |
//!
//! A failed test shows your messages and records in their `Debug` form, and your `tracing::info!` lines.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use paxosrsm::{
    ConsensusEngine,
    consensus::{Consensus, Member, Membership, Output, RequestError, Role, Slot, Status},
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

/// What one member asks of another. Add your variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {}

/// What a member answers. Add your variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {}

/// What a member must still know after a power cut. Add your variants; stage 3 needs them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Record {}

/// Creates the core of one member, each time that its node starts.
pub struct MyDesign {
    me: NodeId,
    members: Vec<NodeId>,
}

impl MyDesign {
    /// Returns the design for the node `me`. The `members` include `me`, and never change.
    #[must_use]
    pub fn new(me: NodeId, members: &[NodeId]) -> Self {
        Self { me, members: members.to_vec() }
    }
}

impl ConsensusEngine for MyDesign {
    type Consensus = MyCore;

    /// Builds the core from the `records` that it has saved, as pairs of an `Lsn` and a `Record`, oldest
    /// first. At first there are none.
    ///
    /// `seed` must be the core's only source of randomness: use `protocol::Rng::new(seed)`. The replica
    /// has a snapshot of the entries below `applied`, so the first entry to output has that index. It is
    /// 0 before stage 6. Return an error if the core has dropped entries that the snapshot lacks.
    fn recover(
        &self,
        _seed: u64,
        _applied: Slot,
        _records: RecoveredRecords<Self>,
    ) -> Result<MyCore, String> {
        let voters = self.members.iter().map(|node| (*node, Member::default())).collect();
        let membership = Arc::new(Membership::founded(voters));
        Ok(MyCore { me: self.me, membership, has_started: false })
    }
}

/// One member of the group.
pub struct MyCore {
    me: NodeId,
    /// The members are the keys of its `voters`. `is_quorum(|node| has_voted(node))` counts a majority.
    membership: Arc<Membership>,
    has_started: bool,
}

impl Core for MyCore {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    /// Handles one input. From stage 1 on.
    fn step(&mut self, _now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            // The first input after each start. The replica needs the membership before any entry.
            Input::Wake if !self.has_started => {
                self.has_started = true;
                let membership = Arc::clone(&self.membership);
                fx.output_immediately(Output::Membership {
                    membership,
                    addresses: BTreeMap::new(),
                });
                tracing::info!("{} has started, and has no protocol yet", self.me);
            }
            // The deadline may have passed. A wake-up can also come early, so compare it with `now`.
            Input::Wake => {}
            // `Input::Request { responder, request }` comes from the peer `responder.peer()`. Answer it
            // with `fx.reply`. A request may be late, repeated, or overtaken by a newer one.
            Input::Request { .. } => {}
            // `reply.from()` has answered `reply.reply()`. A reply may be late or repeated too.
            Input::Reply(_reply) => {}
            // A call has had no reply in time, or the disk is slow. A core may ignore both.
            Input::CallFailed { .. } | Input::DiskHealth(_) => {}
        }
    }

    /// Returns the time of the next `Input::Wake`, such as `now.plus(timeout)`. After a wake-up, that
    /// time must be in the future, or `None`. From stage 1 on.
    fn deadline(&self) -> Option<Time> {
        if self.has_started { None } else { Some(Time::ZERO) }
    }
}

impl Consensus for MyCore {
    /// Returns the member that this one takes for the leader, which may be itself. From stage 1 on.
    fn leader(&self) -> Option<NodeId> {
        None
    }

    /// Describes this member. The tests read `role` and `term` from stage 1 on, `committed` from stage 4
    /// on, and `floor` from stage 6 on.
    fn status(&self) -> Status {
        Status {
            role: Role::Follower,
            // Grows with each election. No two members may lead in the same term.
            term: 0,
            leader: self.leader(),
            membership: Some(Arc::clone(&self.membership)),
            // This member knows that the entries below this index are committed.
            committed: Slot(0),
            // This member has dropped the entries below this index.
            floor: Slot(0),
            ..Status::default()
        }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        Some(&self.membership)
    }

    /// Puts `command` into the log. From stage 2 on.
    ///
    /// Every member outputs each committed entry as `Output::Committed { index, commands, responders }`,
    /// in the order of the indexes `Slot(0)`, `Slot(1)` and so on. This member puts the `responder` into
    /// `responders`, which is empty at the others. If it gives up, it returns the responder in
    /// `Output::Failed`: with `OutcomeUnknown` if the command may still be committed.
    fn propose(
        &mut self,
        _now: Time,
        _command: Bytes,
        responder: Responder,
        fx: &mut Effects<Self>,
    ) {
        let error = RequestError::NotLeader(self.leader());
        fx.output_immediately(Output::Failed { responder, error });
    }

    /// Starts a read. From stage 5 on.
    ///
    /// Return `query` and `responder` in `Output::ReadReady`, once this member has output every command
    /// that any member had output before this call. Or return the responder in `Output::Failed`.
    fn read(&mut self, _now: Time, _query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        let error = RequestError::NotLeader(self.leader());
        fx.output_immediately(Output::Failed { responder, error });
    }

    /// Drops the entries below `upto`, of which the replica now has a snapshot, and frees their records.
    /// A member that still needs them must get `Output::NeedSnapshot` from its core. From stage 6 on.
    fn compact(&mut self, _upto: Slot, _fx: &mut Effects<Self>) {}

    /// Stops the output of entries until `install`: the replica loads a peer's snapshot. From stage 6 on.
    fn pause(&mut self) {}

    /// Continues the output with the entry `upto`: the replica has loaded a snapshot of all entries below
    /// that index. From stage 6 on.
    fn install(&mut self, _upto: Slot, _fx: &mut Effects<Self>) {}
}
