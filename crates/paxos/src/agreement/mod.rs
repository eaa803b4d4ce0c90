//! Agreement: the rules by which at most one value is chosen in each slot.
//!
//! This module is the algorithm of Lamport's *Paxos Made Simple* (2001), sections 2 and 3. It has
//! no timers, options or limits, and it only copies and compares a [`Value`](crate::Value). The
//! [`core`](crate::core) decides *when* these types are called, which affects only progress.
//!
//! ```text
//! phase 1, once for all slots
//!   Candidate ── Prepare(ballot) ───────────────▶ Acceptor   promises to reject lower ballots
//!   Candidate ◀─ Promise(its votes) ───────────── a quorum   the candidate becomes a Leader
//!
//! phase 2, once for each slot
//!   Leader ───── Proposal(ballot, slot, value) ─▶ Acceptor   votes, unless it has promised not to
//!   Leader ◀──── Accepted ─────────────────────── a quorum   the value is chosen
//!   Leader ───── Chosen(ballot, slots) ─────────▶ Learner    takes the value from its node's vote
//! ```
//!
//! A *vote* is an accepted proposal. A value is *chosen* in a slot once a quorum has voted for it
//! there at the same ballot.
//!
//! # The rules
//!
//! | rule | where |
//! |---|---|
//! | **Quorums.** Any two quorums have an acceptor in common. | [`Members::is_quorum`] |
//! | **P1a.** An acceptor votes only if it has promised no higher ballot. | [`Acceptor::on_proposal`] |
//! | **Reports.** A promise reports the acceptor's latest vote in each slot. | [`Acceptor::on_prepare`] |
//! | **P2c.** A leader proposes the value of the highest vote that a quorum reported, if there is one. | [`Candidate::on_promise`], [`Leader::propose`] |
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
//! 3. Its promise therefore reported a vote at `m` or above, even if it has crashed in between.
//! 4. So the highest reported vote is at `m` or above, and below `n`. Its value is `v`: at `m`
//!    because a ballot has one value, and above `m` by the assumption.
//! 5. By P2c, the leader of `n` proposes `v`.
//!
//! Only proposed values can be chosen, so all chosen values of the slot are equal (P2).
//!
//! # Forgetting
//!
//! The paper's acceptor keeps its votes forever. This one forgets those below `committed`, the
//! first slot whose value its node has not learned. In step 3, its promise then reports `committed`
//! in place of the vote, and the leader of `n` proposes nothing below that slot.
//!
//! # Reading order
//!
//! `ballot.rs`, `quorum.rs` and `message.rs` define the terms. `acceptor.rs`, `proposer.rs` and
//! `learner.rs` hold the three roles, and `recovery.rs` the restart. `tests/it/model_check.rs`
//! checks these very types under every order of messages and crashes.

#![deny(clippy::disallowed_methods)]

mod acceptor;
mod ballot;
mod learner;
mod message;
mod proposer;
mod quorum;
mod recovery;

pub use acceptor::Acceptor;
pub use ballot::{Ballot, Slot};
pub use learner::{Contradiction, Learner};
pub use message::{Accepted, AfterSave, Chosen, Nack, Prepare, Promise, Proposal, Record};
pub use proposer::{Candidate, Leader, StaleBallot};
pub use quorum::Members;
pub use recovery::{checkpoint, recover};
