//! Performs the actions of a history with the real client of the replicated store.

use histcheck::{Completion, Invocation, ReturnValue};
use kvpaxos::{Client, Error, Expect, Version};
use testkit::simulation::history::OperationResult;

pub async fn perform(client: &mut Client, action: Invocation) -> OperationResult {
    let written = |version: Version| (ReturnValue::Done, Some(version));
    let result = match action {
        Invocation::Get { key } => client.get(key.into()).await.map(|found| {
            let (value, version) = found.unzip();
            (ReturnValue::Value(value.map(Vec::from)), version)
        }),
        Invocation::Put { key, value } => client.put(key.into(), value.into()).await.map(written),
        Invocation::Append { key, value } => {
            client.append(key.into(), value.into()).await.map(written)
        }
        Invocation::Delete { key } => {
            client.delete(key.into()).await.map(|_| (ReturnValue::Done, None))
        }
        Invocation::Cas { key, expect, value } => {
            let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
            let result = client.cas(key.into(), expect, value.into()).await;
            result.map(|swapped| (ReturnValue::Swapped(swapped.is_ok()), swapped.ok()))
        }
        Invocation::Txn { .. } => unreachable!("this store has no transactions"),
    };
    match result {
        Ok((answer, version)) => (Completion::Ok(answer), version.map(|version| version.0)),
        Err(Error::OutcomeUnknown) => (Completion::Unknown, None),
        Err(_) => (Completion::Fail, None),
    }
}
