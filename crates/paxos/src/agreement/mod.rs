//! Agreement: the rules by which at most one value is chosen in each slot.
//!
//! This module is the algorithm of Lamport's *Paxos Made Simple* (2001), sections 2 and 3. It has
//! no timers or options, and it only copies and compares a [`Value`](crate::Value). The
//! [`core`](crate::core) decides *when* these types are called.
//!
//! A *slot* is one instance of Paxos, and a *ballot* is the paper's proposal number. A *vote* is an
//! accepted proposal. A value is *chosen* in a slot once a quorum has voted for it at one ballot.
//! Each node keeps the chosen values that it knows in a [`ChosenLog`]. The paper calls that role the
//! *learner*. In this crate, as in etcd, a learner is a member whose votes do not count.
//!
//! ```text
//! phase 1, once for all slots
//!   Candidate ── Prepare(ballot) ───────────────▶ Acceptor   promises to reject lower ballots
//!   Candidate ◀─ Promise(its votes) ───────────── a quorum   the candidate becomes a Leader
//!
//! phase 2, once for each slot
//!   Leader ───── Proposal(ballot, slot, value) ─▶ Acceptor   votes, unless it has promised not to
//!   Leader ◀──── Accepted ─────────────────────── a quorum   the value is chosen
//!   Leader ───── Chosen(ballot, slots) ─────────▶ ChosenLog  takes the value from its node's vote
//! ```
//!
//! # The rules
//!
//! | rule | where |
//! |---|---|
//! | **Quorums.** Any two quorums have an acceptor in common. | [`Membership::is_quorum`] |
//! | **P1a.** An acceptor votes only if it has promised no higher ballot. | [`Acceptor::on_proposal`] |
//! | **Reports.** A promise counts once it has reported the acceptor's latest vote in each slot. | [`Acceptor::on_prepare`], [`Candidate::has_won`] |
//! | **P2c.** A leader proposes the value of the highest vote that was reported, if there is one. | [`Candidate::on_promise`], [`Leader::propose`] |
//! | **One value.** A ballot is used once, and proposes one value in each slot. | [`Candidate::new`], [`Leader::propose`] |
//! | **Persistence.** Promises and votes are durable before they are sent, and a restart recovers them. | [`AfterSave`], [`recover`] |
//!
//! # Why at most one value is chosen
//!
//! Let `v` be chosen in a slot at ballot `m`. We show that every proposal for that slot at a higher
//! ballot `n` has the value `v` (P2b). Assume this for the ballots between `m` and `n`.
//!
//! 1. A quorum voted for `v` at `m`, and a quorum promised `n`. Some acceptor is in both.
//! 2. That acceptor voted before it promised, because P1a forbids the other order.
//! 3. Its promise therefore reported a vote at `m` or above, even if it crashed in between. It does
//!    not matter if the report came in parts: no vote below `n` is added after the promise.
//! 4. All reported votes are below `n`. An acceptor with a higher vote would have refused to
//!    promise, and `n` itself had proposed nothing yet.
//! 5. So the highest reported vote has the value `v`: at `m` because a ballot has one value, and
//!    above `m` by the assumption. By P2c, the leader of `n` proposes `v`.
//!
//! Only proposed values can be chosen, so all chosen values of the slot are equal (P2). A node
//! learns a value only from a vote for a chosen proposal or from a peer's chosen log, so it knows
//! no other.
//!
//! # Forgetting
//!
//! The paper's acceptor keeps its votes forever. Here a node's *committed* slots are those before
//! the first whose value it has not learned, and its acceptor forgets the votes in them. In step 3,
//! the promise then reports where they end, and the leader of `n` proposes nothing before that.
//!
//! The chosen log keeps the values until the application no longer needs them. It then *truncates*
//! them, up to a slot called the *floor*.
//!
//! # Changing the voters
//!
//! A [`Membership`] is a value like any other, and takes effect as soon as it is chosen. A first
//! reading can skip these rules.
//!
//! | rule | where |
//! |---|---|
//! | **One voter.** Consecutive memberships differ by at most one voter, so their quorums intersect. | [`Membership::apply`] |
//! | **Alone.** A leader proposes a membership only after all its earlier slots are chosen, and nothing else until it is chosen. A new one also follows all values that phase 1 found. | [`Leader::can_propose`], [`Leader::propose`] |
//! | **No gap below.** An acceptor votes for a membership only if it has committed all earlier slots. | [`Acceptor::on_proposal`] |
//! | **The leader continues** with the membership that it has chosen, at the same ballot. | [`Leader::on_accepted`] |
//! | **Same membership.** A node serves a request only if the sender's newest chosen membership is its own. A proposer that learns of a newer one gives up its ballot. | the caller: [`Stamp`](crate::core::Stamp) |
//! | **One disk.** An id belongs to one disk, and never returns once removed. | [`Membership::apply`], [`founding`](crate::founding) |
//!
//! Step 1 above still holds if the membership that chose `v` and the one that elected `n` are at most
//! one apart. That leaves two cases:
//!
//! - `n` was elected two or more behind. A quorum of the membership after its own has voted for the
//!   next change, and one of those nodes promised `n`. Before that vote, the promise would have
//!   stopped all lower ballots. After it, the node would not have served the `Prepare`.
//! - `n` was elected two or more ahead. The first change may lie below the slot, if the leader of `v`
//!   missed it and a later one recovered it. The second lies above: its leader was at most one apart,
//!   so it knew of the slot. The quorum of `n` has a node that voted for its membership. That node has
//!   no gap below, so its promise reports the slot as committed. Without that rule, {1,2} of {1,2,3}
//!   could choose a value, and after two additions {3,4,5} would be a quorum without a trace of it.
//!
//! # What the caller must guarantee
//!
//! - No message is forged or altered.
//! - It saves a newer membership before any record that follows from it, and keeps the rule *same
//!   membership*.
//! - It appends every [`Record`] that it is given to the log, and deletes records only as
//!   [`checkpoint`] allows. [`DurableCore`](protocol::DurableCore) then holds each reply until the
//!   log is synced.
//! - It uses no copy of a [`Candidate`] or [`Leader`]. They are `Clone` for the model check.
//!
//! # An example
//!
//! Nodes 1 and 2 choose "red". Node 3 then wants "blue", and must propose "red".
//!
//! ```
//! use std::sync::Arc;
//!
//! use paxos::{
//!     NodeId, Slot, Value,
//!     agreement::{Acceptor, Candidate, Member, Membership, Record},
//! };
//! use protocol::PeerReply;
//!
//! let id = |index: usize| NodeId(index as u16 + 1);
//! let voters = (0..3).map(|index| (id(index), Member::default())).collect();
//! let group = Arc::new(Membership::founded(voters));
//! let mut acceptors = vec![Acceptor::default(); 3];
//! let mut logs: Vec<Vec<Record>> = vec![Vec::new(); 3];
//!
//! // Lets node `me` run both phases with the nodes of `quorum`, and returns the chosen value.
//! let mut lead = |me: usize, quorum: [usize; 2], value: &'static str| {
//!     // Phase 1: collect the promises.
//!     let mut candidate = Candidate::new(group.clone(), id(me), &mut acceptors[me], 0)
//!         .save(|record| logs[me].push(record));
//!     for node in quorum {
//!         let unsaved = acceptors[node].on_prepare(candidate.prepare(id(node))).unwrap();
//!         let promise = unsaved.save(|record| logs[node].push(record));
//!         candidate.on_promise(PeerReply::new(id(node), promise)).unwrap();
//!     }
//!
//!     // Phase 2: propose in slot 0, and collect the votes.
//!     let mut leader = candidate.into_leader();
//!     let proposal = leader.propose(Slot(0), Value::Data(value.into()));
//!     for node in quorum {
//!         let unsaved = acceptors[node].on_proposal(proposal.clone()).unwrap();
//!         let vote = unsaved.save(|record| logs[node].push(record));
//!         leader.on_accepted(&PeerReply::new(id(node), vote)).unwrap();
//!     }
//!
//!     assert!(leader.has_chosen(Slot(0)));
//!     proposal.value
//! };
//!
//! assert_eq!(lead(0, [0, 1], "red"), Value::Data("red".into()));
//! assert_eq!(lead(2, [1, 2], "blue"), Value::Data("red".into()));
//! ```
//!
//! # Reading order
//!
//! `ballot.rs`, `membership.rs` and `message.rs` define the terms. `acceptor.rs`, `proposer.rs` and
//! `chosen_log.rs` hold the three roles, and `recovery.rs` the restart. A model checker runs
//! these very types under every order of messages and crashes. `model_check_changes.rs` does
//! so with changing voters, but only to a bounded depth.

#![deny(clippy::disallowed_methods)]

mod acceptor;
mod ballot;
mod chosen_log;
mod membership;
mod message;
mod proposer;
mod recovery;

pub use acceptor::Acceptor;
pub use ballot::{Ballot, Slot};
pub use chosen_log::{ChosenLog, Contradiction};
pub use membership::{
    ChangeError, GroupIdentity, MAX_ADDRESS_BYTES, MAX_LEARNERS, MAX_VOTERS, Member, Membership,
    MembershipChange,
};
pub use message::{Accepted, AfterSave, Chosen, Nack, Prepare, Promise, Proposal, Record};
pub use proposer::{Candidate, Leader, StaleBallot};
pub use recovery::{checkpoint, recover};
