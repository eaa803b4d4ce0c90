//! Finds transactions that stay prepared although all their groups work.

use std::time::Duration;

use protocol::Gid;
use shardkv::ShardId;
use txn2pc::TxnHandle;

use crate::{
    overview::{Contact, Overview},
    planner::Notice,
    registry::GroupId,
};

/// How long a transaction may stay prepared while its groups work. A leader tries to resolve the
/// transaction at least every 10 s, so several attempts have failed by then.
const MAX_PREPARED_TIME: Duration = Duration::from_secs(30);

/// The oldest prepared transaction of a group.
#[derive(Clone, Debug)]
pub struct OldestPrepared {
    /// The group.
    pub gid: Gid,
    /// The transaction.
    pub txn: TxnHandle,
    /// How long it has been prepared.
    pub age: Duration,
}

/// Judges the `oldest` prepared transaction of each group by its age. `owners` has each shard's group.
#[must_use]
pub fn stuck_transactions(
    view: &Overview,
    owners: &[Gid],
    oldest: &[OldestPrepared],
) -> Vec<Notice> {
    let could_answer = |shard: &ShardId| {
        owners.get(usize::from(shard.0)).is_some_and(|gid| has_worked_long_enough(view, *gid))
    };

    let mut findings = Vec::new();
    for OldestPrepared { gid, txn, age } in oldest {
        if *age >= MAX_PREPARED_TIME && txn.participants.iter().all(could_answer) {
            let fault = format!("a transaction has locked keys of {gid} for {} s", age.as_secs());
            let text = format!("{fault}: if that lasts, run `synod txn resolve {txn}`");
            // The leader keeps trying, and a partition between the groups may just have ended.
            findings.push(Notice::in_progress(text));
        }
    }
    findings
}

/// Returns whether a group has a leader, and has had a majority for [`MAX_PREPARED_TIME`]. Just after an
/// outage, a transaction is old only because it had to wait for the group.
fn has_worked_long_enough(view: &Overview, gid: Gid) -> bool {
    let Some(leader) = view.leader(GroupId::Shards(gid)) else { return false };
    let voters = &leader.membership.voters;
    let has_been_up =
        |node| matches!(view.contact(node), Contact::Up(time) if time >= MAX_PREPARED_TIME);
    voters.keys().filter(|node| has_been_up(**node)).count() > voters.len() / 2
}
