//! The rules of the types in `agreement`, without a core. Only the tests of a restart call `recover`.

use paxos::agreement::{
    Acceptor, Candidate, Chosen, ChosenLog, Contradiction, Leader, Member, Membership, StaleBallot,
    recover,
};
use protocol::PeerReply;

use super::*;

const LOW: Ballot = Ballot { round: 5, node: N2 };
const HIGH: Ballot = Ballot { round: 5, node: N3 };
/// The ballot of [`candidate`] and [`leader`].
const OWN: Ballot = Ballot { round: 6, node: N1 };

/// An acceptor, and the records that it has saved.
#[derive(Default)]
struct Voter {
    acceptor: Acceptor,
    log: Vec<Record>,
}

impl Voter {
    fn with_committed(committed: u64) -> Self {
        let mut voter = Self::default();
        let mut chosen_log = ChosenLog::default();
        chosen_log.truncate_below(Slot(committed));
        voter.acceptor.forget_committed(&chosen_log);
        voter
    }

    fn prepare(&mut self, ballot: Ballot) -> Result<Promise, Nack> {
        let promise = self.acceptor.on_prepare(Prepare { ballot, slots: Slot(0)..Slot::END })?;
        Ok(promise.save(|record| self.log.push(record)))
    }

    fn accept(&mut self, proposal: Proposal) -> Result<Accepted, Nack> {
        Ok(self.acceptor.on_proposal(proposal)?.save(|record| self.log.push(record)))
    }
}

fn three_voters() -> Membership {
    Membership::founded([N1, N2, N3].map(|node| (node, Member::default())).into())
}

/// Returns a candidate in a group of three that has got these promises.
#[track_caller]
fn candidate(promises: &[(NodeId, &Promise)]) -> Candidate {
    let candidate = Candidate::new(three_voters().into(), N1, &mut Acceptor::default(), HIGH.round);
    let mut candidate = candidate.save(drop);
    for &(from, promise) in promises {
        candidate.on_promise(PeerReply::new(from, promise.clone())).expect("a promise is refused");
    }
    candidate
}

#[track_caller]
fn leader([first, second]: [&Promise; 2]) -> Leader {
    candidate(&[(N2, first), (N3, second)]).into_leader()
}

fn saved_vote(Proposal { ballot, slot, value }: Proposal, committed: Slot) -> Record {
    Record::Accepted { ballot, slot, value, committed }
}

#[test]
fn acceptor_promises_unless_it_has_promised_a_higher_ballot() {
    let mut voter = Voter::default();
    assert_eq!(voter.prepare(LOW), Ok(promise(LOW, 0)));
    assert_eq!(voter.prepare(HIGH), Ok(promise(HIGH, 0)));
    assert_eq!(voter.prepare(LOW), Err(Nack { promised: HIGH, committed: Slot(0) }));
    assert_eq!(voter.prepare(HIGH), Ok(promise(HIGH, 0)), "the promised ballot may ask again");
}

#[test]
fn p1a_acceptor_rejects_only_ballots_below_promise() {
    let mut voter = Voter::default();
    voter.prepare(HIGH).unwrap();
    let nack = Nack { promised: HIGH, committed: Slot(0) };
    assert_eq!(voter.accept(proposal(0, LOW, "v")), Err(nack));
    for ballot in [HIGH, HIGH, ballot(6, N2)] {
        assert_eq!(voter.accept(proposal(0, ballot, "v")), Ok(vote(ballot, 0)));
    }
}

/// Otherwise a late proposal at a lower ballot could replace a vote for the chosen value.
#[test]
fn vote_is_also_a_promise() {
    let mut voter = Voter::default();
    voter.accept(proposal(0, HIGH, "v")).unwrap();
    assert_eq!(voter.acceptor.promised(), HIGH);
}

/// A vote for the same value at a higher ballot is a new vote.
#[test]
fn acceptor_saves_each_new_promise_and_vote() {
    let mut voter = Voter::with_committed(2);
    voter.prepare(LOW).unwrap();
    assert_eq!(voter.log.pop(), Some(Record::Promised { ballot: LOW }));
    for vote in [proposal(3, LOW, "v"), proposal(3, HIGH, "v")] {
        voter.accept(vote.clone()).unwrap();
        assert_eq!(voter.log.pop(), Some(saved_vote(vote, Slot(2))));
    }
}

#[test]
fn promise_reports_the_latest_vote_in_each_requested_slot() {
    let mut voter = Voter::default();
    for slot in 0..3 {
        let _ = voter.accept(proposal(slot, LOW, "old"));
    }
    voter.accept(proposal(1, HIGH, "new")).unwrap();
    let promise = voter.acceptor.on_prepare(Prepare { ballot: OWN, slots: Slot(1)..Slot(2) });
    let Promise { slots, votes, .. } = promise.unwrap().save(drop);
    assert_eq!((slots, votes), (Slot(1)..Slot(2), vec![proposal(1, HIGH, "new")]));
}

/// It has forgotten its votes there, so those slots would look unused.
#[test]
fn acceptor_reports_its_committed_slots_and_does_not_vote_in_them() {
    let mut voter = Voter::with_committed(2);
    assert_eq!(voter.prepare(LOW).unwrap().committed, Slot(2));
    assert!(voter.accept(proposal(1, HIGH, "v")).is_err(), "it votes in a committed slot");
    assert_eq!(voter.acceptor.promised(), LOW, "a refusal must change nothing");
    assert_eq!(voter.accept(proposal(2, HIGH, "v")), Ok(vote(HIGH, 2)));
}

#[test]
fn acceptor_votes_for_a_membership_only_if_it_has_committed_all_earlier_slots() {
    let value = Value::Membership(three_voters().into());
    let change = Proposal { ballot: LOW, slot: Slot(2), value };
    assert!(Voter::with_committed(1).accept(change.clone()).is_err(), "it votes without slot 1");
    assert_eq!(Voter::with_committed(2).accept(change), Ok(vote(LOW, 2)));
}

/// Otherwise a restarted node could use one ballot twice, for different values.
#[test]
fn candidate_takes_the_next_unused_round_and_saves_its_own_promise() {
    for (seen, next) in [(0, ballot(6, N1)), (8, ballot(9, N1))] {
        let mut own = Voter::default();
        own.prepare(ballot(5, N2)).unwrap();
        let candidate = Candidate::new(three_voters().into(), N1, &mut own.acceptor, seen);
        let candidate = candidate.save(|record| own.log.push(record));
        assert_eq!(candidate.ballot(), next, "after promising round 5 and seeing round {seen}");
        assert_eq!(own.log.pop(), Some(Record::Promised { ballot: next }), "the last record");
        assert_eq!(own.acceptor.promised(), next);
    }
}

/// Its own acceptor counts only once it has reported its votes, like any other.
#[test]
fn candidate_wins_once_a_majority_has_promised_its_ballot() {
    let mut candidate = candidate(&[(N2, &promise(OWN, 0)); 2]);
    assert!(!candidate.has_won(), "only n2 has promised, twice");
    assert_eq!(candidate.on_promise(PeerReply::new(N3, promise(LOW, 0))), Err(StaleBallot));
    assert!(!candidate.has_won(), "n3 has promised another ballot");
    candidate.on_promise(PeerReply::new(N3, promise(OWN, 0))).unwrap();
    assert!(candidate.has_won(), "two of three have promised");
}

/// A missing part may hold the only reported vote for a chosen value.
#[test]
fn promise_counts_once_its_parts_cover_all_uncommitted_slots() {
    let part = |slots| Promise { slots, ..promise(OWN, 0) };
    let first = (N2, &part(Slot(0)..Slot(4)));
    let last = (N2, &part(Slot(4)..Slot::END));
    let whole = (N3, &promise(OWN, 0));
    assert!(!candidate(&[whole, first]).has_won(), "the last part is missing");
    assert!(!candidate(&[whole, last]).has_won(), "the first part is missing");
    assert!(candidate(&[whole, first, last]).has_won(), "both parts have arrived");
    assert!(candidate(&[first, last, first, whole]).has_won(), "a repeat must undo nothing");
    assert!(candidate(&[(N3, &promise(OWN, 5)), last]).has_won(), "slots 0 to 4 are committed");
}

/// A lower vote may be for a proposal that failed. The order of the promises must not matter.
#[test]
fn p2c_leader_proposes_the_highest_reported_vote_or_else_its_own_value() {
    let [low, high] = [proposal(1, LOW, "low"), proposal(1, HIGH, "high")]
        .map(|vote| Promise { votes: vec![vote], ..promise(OWN, 0) });
    for (order, mut leader) in [("last", leader([&low, &high])), ("first", leader([&high, &low]))] {
        let proposed = leader.propose(Slot(1), value("own"));
        assert_eq!(proposed, proposal(1, OWN, "high"), "the higher vote was reported {order}");
        assert_eq!(leader.propose(Slot(0), value("own")), proposal(0, OWN, "own"));
        assert_eq!(leader.slots_to_repropose().next(), None, "the value is reproposed already");
    }
}

/// Only the acceptor that lags still has votes in those slots, and they may have failed.
#[test]
fn leader_reproposes_and_proposes_only_beyond_the_slots_that_a_promise_calls_committed() {
    let votes = vec![proposal(1, LOW, "a"), proposal(4, LOW, "b")];
    let lagging = Promise { votes, ..promise(OWN, 0) };
    for (committed, slots, end) in [(2, vec![Slot(4)], Slot(5)), (7, vec![], Slot(7))] {
        let leader = leader([&promise(OWN, committed), &lagging]);
        let first_free = (0..9).find(|slot| leader.can_propose(Slot(*slot)));
        assert_eq!(first_free, Some(committed), "the first slot in which it can propose");
        assert_eq!(
            leader.slots_to_repropose().collect::<Vec<_>>(),
            slots,
            "the slots to repropose"
        );
        assert_eq!(leader.reproposal_end(), end, "the end of the committed slots and reproposals");
        assert!(!leader.can_propose(Slot::END));
    }
}

/// The leader's own vote counts only once it has arrived, because only then is it durable.
#[test]
fn slot_is_open_until_a_majority_has_voted_at_the_same_ballot() {
    let mut leader = leader([&promise(OWN, 0); 2]);
    leader.propose(Slot(1), value("v"));
    assert!(!leader.can_propose(Slot(1)), "the slot is not open after its proposal");
    let mut count = |from, vote| leader.on_accepted(&PeerReply::new(from, vote));
    assert_eq!(count(N2, vote(OWN, 1)), Ok(None), "one of three has voted");
    assert_eq!(count(N2, vote(OWN, 1)), Ok(None), "the same acceptor has voted again");
    assert_eq!(count(N3, vote(LOW, 1)), Err(StaleBallot), "this vote is at another ballot");
    assert_eq!(count(N3, vote(OWN, 0)), Ok(None), "this slot has no proposal");
    assert_eq!(count(N3, vote(OWN, 1)), Ok(Some(Chosen { ballot: OWN, slots: Slot(1)..Slot(2) })));
    assert_eq!(count(N1, vote(OWN, 1)), Ok(None), "the slot is no longer open");
    assert!(leader.has_chosen(Slot(1)) && !leader.can_propose(Slot(1)));
    assert_eq!(leader.awaited_vote(Slot(1), N1), None, "the slot is no longer open");
}

#[test]
fn leader_continues_with_a_newer_membership_once_it_is_chosen() {
    let mut leader = leader([&promise(OWN, 0); 2]);
    let next = Membership { number: 1, ..three_voters() };
    leader.propose(Slot(0), Value::Membership(next.into()));
    for (voter, number) in [(N2, 0), (N3, 1)] {
        assert!(!leader.can_propose(Slot(1)), "an open membership must be alone");
        leader.on_accepted(&PeerReply::new(voter, vote(OWN, 0))).unwrap();
        assert_eq!(leader.membership().number, number, "see `Leader::mark_chosen`");
    }
}

/// A vote at a lower ballot may be for a proposal that failed.
#[test]
fn chosen_log_takes_only_a_vote_at_the_ballot_and_in_the_slots_of_the_notice() {
    let mut chosen_log = ChosenLog::default();
    let chosen = Chosen { ballot: HIGH, slots: Slot(0)..Slot(1) };
    assert_eq!(chosen_log.on_chosen(&chosen, &proposal(0, LOW, "failed")), Ok(false));
    assert_eq!(chosen_log.on_chosen(&chosen, &proposal(1, HIGH, "open")), Ok(false));
    assert_eq!(chosen_log.on_chosen(&chosen, &proposal(0, HIGH, "v")), Ok(true));
    assert_eq!((chosen_log.value(Slot(0)), chosen_log.committed()), (Some(&value("v")), Slot(1)));
}

#[test]
fn chosen_log_keeps_the_first_value_and_reports_a_different_one() {
    let mut chosen_log = ChosenLog::default();
    assert!(chosen_log.on_value(Slot(0), value("first")).unwrap().is_some());
    assert_eq!(chosen_log.on_value(Slot(0), value("first")), Ok(None));
    assert_eq!(chosen_log.on_value(Slot(0), value("second")), Err(Contradiction));
    let chosen = Chosen { ballot: LOW, slots: Slot(0)..Slot(1) };
    assert_eq!(chosen_log.on_chosen(&chosen, &proposal(0, LOW, "first")), Ok(false));
    assert_eq!(chosen_log.on_chosen(&chosen, &proposal(0, LOW, "second")), Err(Contradiction));
    assert_eq!(chosen_log.value(Slot(0)), Some(&value("first")));
}

#[test]
fn chosen_log_ignores_a_value_below_its_floor() {
    let mut chosen_log = ChosenLog::default();
    chosen_log.truncate_below(Slot(1));
    assert_eq!(chosen_log.on_value(Slot(0), value("late")), Ok(None));
    assert_eq!(chosen_log.value(Slot(0)), None);
}

#[test]
fn restart_recovers_the_promise_from_each_record_with_a_ballot() {
    assert_eq!(recover([]), Default::default(), "a new node");
    for last in [
        Record::Promised { ballot: HIGH },
        saved_vote(proposal(0, HIGH, "v"), Slot(0)),
        Record::Checkpoint { promised: HIGH, floor: Slot(0), committed: Slot(0) },
    ] {
        let (acceptor, _) = recover([Record::Promised { ballot: LOW }, last.clone()]);
        assert_eq!(acceptor.promised(), HIGH, "after {last:?}");
    }
}

#[test]
fn restart_learns_the_latest_votes_below_committed_and_keeps_the_others_as_votes() {
    let (acceptor, chosen_log) = recover([
        saved_vote(proposal(0, LOW, "failed"), Slot(0)),
        saved_vote(proposal(1, LOW, "failed"), Slot(0)),
        saved_vote(proposal(0, HIGH, "chosen"), Slot(0)),
        saved_vote(proposal(1, HIGH, "open"), Slot(1)), // Slot 0 is committed.
    ]);
    let values: Vec<_> = chosen_log.values_from(Slot(0)).collect();
    assert_eq!(values, [(Slot(0), &value("chosen"))]);
    assert_eq!(acceptor.vote(Slot(1)), Some(&proposal(1, HIGH, "open")));
    assert_eq!(acceptor.nack().committed, Slot(1), "the acceptor must forget the committed slots");
}

/// Above a gap, the acceptor still votes in a slot whose value its node has learned.
#[test]
fn restart_prefers_a_learned_value_to_an_earlier_or_later_vote() {
    let learned = |slot| Record::Learned { slot: Slot(slot), value: value("chosen") };
    let failed = |slot| saved_vote(proposal(slot, LOW, "failed"), Slot(0));
    let both_are_committed = saved_vote(proposal(2, HIGH, "open"), Slot(2));
    let (_, chosen_log) =
        recover([learned(1), failed(1), failed(0), learned(0), both_are_committed]);
    assert_eq!([0, 1].map(|slot| chosen_log.value(Slot(slot))), [Some(&value("chosen")); 2]);
    let (acceptor, _) = recover([failed(1), learned(1)]);
    assert!(acceptor.vote(Slot(1)).is_some(), "the vote must stay until its slot is committed");
}

#[test]
fn restart_from_a_checkpoint_keeps_the_values_and_votes_from_its_floor_on() {
    let votes = (0..3).map(|slot| saved_vote(proposal(slot, LOW, "v"), Slot(0)));
    let checkpoint = Record::Checkpoint { promised: LOW, floor: Slot(1), committed: Slot(2) };
    let (acceptor, chosen_log) = recover(votes.chain([checkpoint]));
    assert_eq!(
        (chosen_log.floor(), chosen_log.committed()),
        (Slot(1), Slot(2)),
        "floor and committed"
    );
    assert_eq!(acceptor.vote(Slot(2)), Some(&proposal(2, LOW, "v")));
}
