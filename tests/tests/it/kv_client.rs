//! Performs the actions of a history with the real client of the replicated store.

use histcheck::{Action, OpResult, Outcome};
use kvpaxos::{Client, Error, Expect, Version};

use crate::history::OperationResult;

pub async fn perform(client: &mut Client, action: Action) -> OperationResult {
    let written = |version: Version| (OpResult::Done, Some(version));
    let result = match action {
        Action::Get { key } => client.get(key.into()).await.map(|found| {
            let (value, version) = found.unzip();
            (OpResult::Value(value.map(Vec::from)), version)
        }),
        Action::Put { key, value } => client.put(key.into(), value.into()).await.map(written),
        Action::Append { key, value } => client.append(key.into(), value.into()).await.map(written),
        Action::Delete { key } => client.delete(key.into()).await.map(|_| (OpResult::Done, None)),
        Action::Cas { key, expect, value } => {
            let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
            let result = client.cas(key.into(), expect, value.into()).await;
            result.map(|swapped| (OpResult::Swapped(swapped.is_ok()), swapped.ok()))
        }
        Action::Txn { .. } => unreachable!("this store has no transactions"),
    };
    match result {
        Ok((answer, version)) => (Outcome::Ok(answer), version.map(|version| version.0)),
        Err(Error::OutcomeUnknown) => (Outcome::Unknown, None),
        Err(_) => (Outcome::Fail, None),
    }
}
