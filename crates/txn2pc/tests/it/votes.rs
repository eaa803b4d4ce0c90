//! The rules by which one shard votes and applies a decision.

use shardkv::SeqNum;
use simulator::b;
use table::Write;
use txn2pc::{
    AbortReason, OpResult, ShardId, StartTimestamp, TxnId,
    commit::{
        DecisionKind::{Abort, Commit},
        Vote,
    },
    layer::{Intent, ShardTxns, TxnStatus},
};

use crate::fixture::id;

const TXN: TxnId = id(1, 1);
const SHARDS: &[ShardId] = &[ShardId(0), ShardId(1)];
// The state of the client's id.
const EXPIRED: bool = true;
const LIVE: bool = false;

fn intent() -> Intent {
    Intent {
        participants: SHARDS.into(),
        start_ts: StartTimestamp(1),
        writes: vec![(b("k"), Write::Delete)],
        reads: Vec::new(),
        results: vec![OpResult::Deleted(true)],
    }
}

fn prepared() -> ShardTxns {
    let mut votes = ShardTxns::default();
    votes.vote_yes(TXN, intent());
    votes
}

#[test]
fn yes_vote_is_recorded_and_locks_its_keys() {
    let mut votes = ShardTxns::default();
    assert_eq!(votes.vote_yes(TXN, intent()), Vote::Yes(intent().results));
    assert_eq!(votes.status(TXN, LIVE), TxnStatus::Prepared);
    assert_eq!(votes.intents.get(&TXN), Some(&intent()));
    assert!(votes.locks.is_locked(b"k"));
}

#[test]
fn no_vote_is_recorded_and_repeated() {
    let mut votes = ShardTxns::default();
    let no = Vote::No(AbortReason::TooLarge);
    assert_eq!(votes.vote_no(TXN, AbortReason::TooLarge, SHARDS), no);
    assert_eq!(votes.existing_vote(TXN, LIVE), Some(no));
}

#[test]
fn expired_or_closed_transaction_keeps_its_vote_but_gets_no_new_one() {
    let mut votes = prepared();
    let unknown = id(1, 2);
    assert_eq!(votes.existing_vote(unknown, LIVE), None);
    assert_eq!(votes.existing_vote(unknown, EXPIRED), Some(Vote::ClientExpired));
    votes.statuses.close_below(TXN.client, SeqNum(3));
    assert_eq!(votes.existing_vote(unknown, LIVE), Some(Vote::Closed));
    assert_eq!(votes.existing_vote(TXN, EXPIRED), Some(Vote::Yes(intent().results)));
}

#[test]
fn decision_is_final_and_unlocks_and_only_a_commit_writes() {
    for (decision, status, writes, vote) in [
        (Commit, TxnStatus::Committed, intent().writes, Vote::Committed(intent().results)),
        (Abort, TxnStatus::Aborted, vec![], Vote::No(AbortReason::Preempted)),
    ] {
        let mut votes = prepared();
        assert_eq!(votes.decide(TXN, decision, SHARDS, LIVE), (status, writes));
        assert!(!votes.locks.is_locked(b"k"), "{status:?}, but the key is still locked");
        assert!(votes.intents.is_empty(), "{status:?}, but the intent is still there");
        for again in [Commit, Abort] {
            assert_eq!(votes.decide(TXN, again, SHARDS, LIVE), (status, vec![]));
        }
        assert_eq!(votes.existing_vote(TXN, LIVE), Some(vote));
    }
}

#[test]
fn decision_with_wrong_participants_is_ignored() {
    let mut votes = prepared();
    assert_eq!(votes.decide(TXN, Commit, &SHARDS[..1], LIVE), (TxnStatus::Prepared, vec![]));
    simulator::assert_same!(votes, prepared(), "the status, the intent or the lock has changed");
}

#[test]
fn forced_vote_is_a_no_only_if_the_transaction_is_absent() {
    assert_eq!(prepared().force_vote(TXN, SHARDS, LIVE), TxnStatus::Prepared);
    let mut votes = ShardTxns::default();
    // The shard may have committed the transaction, and forgotten it.
    assert_eq!(votes.force_vote(TXN, SHARDS, EXPIRED), TxnStatus::ClientExpired);
    assert_eq!(votes.force_vote(TXN, SHARDS, LIVE), TxnStatus::Aborted);
    assert_eq!(votes.existing_vote(TXN, LIVE), Some(Vote::No(AbortReason::Preempted)));
}

#[test]
fn forced_vote_succeeds_however_many_statuses_the_client_has() {
    let mut votes = ShardTxns::default();
    let mut seqs = 1..4 * shardkv::Limits::DEFAULT.max_responses as u64;
    assert!(seqs.all(|seq| votes.force_vote(id(1, seq), SHARDS, LIVE) == TxnStatus::Aborted));
}

#[test]
fn shard_that_has_not_voted_ignores_a_commit_and_records_an_abort() {
    let mut votes = ShardTxns::default();
    assert_eq!(votes.decide(TXN, Commit, SHARDS, LIVE), (TxnStatus::Absent, vec![]));
    assert_eq!(votes.decide(TXN, Abort, SHARDS, LIVE), (TxnStatus::Aborted, vec![]));
    assert_eq!(votes.existing_vote(TXN, LIVE), Some(Vote::No(AbortReason::Preempted)));
}
