//! What the types of `agreement` do with calls that the core never makes, or that prove a fault.

use paxos::agreement::{Acceptor, Candidate, Contradiction, Learner, Member, Membership};
use protocol::PeerReply;

use super::*;

#[test]
fn promise_reports_only_the_votes_in_the_requested_slots() {
    let (mut acceptor, ballot) = (Acceptor::default(), ballot(1, N2));
    for slot in 0..3 {
        acceptor.on_proposal(proposal(slot, ballot, "v")).unwrap().save(drop);
    }
    let promise = acceptor.on_prepare(Prepare { ballot, slots: Slot(1)..Slot(2) });
    assert_eq!(promise.unwrap().save(drop).votes, [proposal(1, ballot, "v")]);
}

#[test]
fn leader_proposes_once_in_each_slot_and_never_in_a_committed_one() {
    let group = Membership::founded([(N1, Member::default())].into());
    let candidate = Candidate::new(group.into(), N1, &mut Acceptor::default(), 0);
    let mut candidate = candidate.save(drop);
    let ballot = candidate.ballot();
    candidate.on_promise(PeerReply::new(N1, promise(ballot, 1))).unwrap();
    let mut leader = candidate.into_leader();
    leader.propose(Slot(1), value("open"));
    leader.propose(Slot(2), value("chosen"));
    leader.on_accepted(&PeerReply::new(N1, vote(ballot, 2))).unwrap();
    let slots = [Slot(0), Slot(1), Slot(2), Slot(3), Slot::END];
    assert_eq!(slots.map(|slot| leader.can_propose(slot)), [false, false, false, true, false]);
}

#[test]
fn learner_keeps_the_first_value_and_reports_a_different_one() {
    let mut learner = Learner::default();
    assert!(learner.on_value(Slot(0), value("first")).unwrap().is_some());
    assert_eq!(learner.on_value(Slot(0), value("first")), Ok(None));
    assert_eq!(learner.on_value(Slot(0), value("second")), Err(Contradiction));
    assert_eq!(learner.value(Slot(0)), Some(&value("first")));
}

#[test]
fn learner_ignores_a_value_below_its_floor() {
    let mut learner = Learner::default();
    learner.truncate_below(Slot(1));
    assert_eq!(learner.on_value(Slot(0), value("late")), Ok(None));
    assert_eq!(learner.value(Slot(0)), None);
}
