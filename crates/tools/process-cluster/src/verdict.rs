//! The checks at the end of a run.

use std::{collections::BTreeMap, ops::Range, rc::Rc, time::Duration};

use history_checker::{Completion, Linearizability, Operation};

use crate::{
    Connections, Error, Recorder, RecordingClient, check_failed,
    cluster::{self, TIMEOUT},
    workload::{PRIVATE_PREFIX, SHARED_KEYS, private_key, shared_key},
};

/// One check of a run, with its result.
pub struct Check {
    /// The check's name in a report, such as `durable`.
    pub name: &'static str,
    /// What holds if the check has passed.
    pub property: &'static str,
    /// The reason if it has failed.
    pub result: Result<(), Error>,
}

impl Check {
    pub(crate) fn new(
        name: &'static str,
        property: &'static str,
        result: Result<(), Error>,
    ) -> Self {
        Self { name, property, result }
    }
}

/// Reads every key of a stopped [`Workload`](crate::Workload), and checks the history and the replicas.
pub async fn run_checks(
    recorder: &Rc<Recorder>,
    connections: &Connections,
    clients: u64,
) -> Vec<Check> {
    let durable = check_durable(recorder, connections, clients).await;
    let equal = cluster::check_replicas_equal(connections).await;
    let linearizable = check_linearizable(recorder).await;

    let mut checks = vec![
        Check::new("linearizable", "the operations have a valid real-time order", linearizable),
        Check::new("durable", "every acknowledged write was applied exactly once", durable),
        Check::new("replicas_equal", "all replicas hold the same state", equal),
    ];
    if let Connections::Shard(store) = connections {
        let result = cluster::check_one_owner(store.shardkv()).await;
        checks.push(Check::new("one_owner", "every shard is served by one group", result));
    }
    checks
}

/// Checks that each acknowledged append to a client's private key appears exactly once. The
/// linearizability check covers their order.
async fn check_durable(
    recorder: &Rc<Recorder>,
    connections: &Connections,
    clients: u64,
) -> Result<(), Error> {
    let seed = 0xFEED;
    let mut reader = RecordingClient::new(recorder, connections, seed);
    let mut read = async |key: &[u8]| {
        reader
            .get_with_retries(key, TIMEOUT)
            .await
            .ok_or_else(|| check_failed("the final reads timed out"))
    };

    // These reads enter the history, so the linearizability check also sees the final values.
    for key in (0..SHARED_KEYS).map(shared_key) {
        read(&key).await?;
    }

    let mut appends_by_key: BTreeMap<_, _> =
        (0..clients).map(|client| (private_key(client, 0), Vec::new())).collect();
    for (index, operation) in recorder.operations().iter().enumerate() {
        if let Some(key) = operation.key()
            && key.starts_with(PRIVATE_PREFIX.as_bytes())
        {
            appends_by_key.entry(key.to_vec()).or_default().push(index);
        }
    }

    for (key, indexes) in appends_by_key {
        let value = read(&key).await?.unwrap_or_default();
        let operations = recorder.operations();
        let appends: Vec<_> = indexes.into_iter().map(|index| &operations[index]).collect();
        history_checker::check_appends(&value, b';', &appends).map_err(check_failed)?;
    }
    Ok(())
}

async fn check_linearizable(recorder: &Recorder) -> Result<(), Error> {
    let operations = recorder.operations().clone();
    // On another thread, so that signals are still handled.
    let search = tokio::task::spawn_blocking(move || history_checker::check(&operations, TIMEOUT));
    let report = search.await.map_err(check_failed)?;
    match &report.linearizability {
        Linearizability::Illegal(violation) => Err(check_failed(violation)),
        Linearizability::Unknown(_) => Err(check_failed("the checker timed out")),
        Linearizability::Ok if report.is_vacuous() => {
            Err(check_failed("the history has nothing to check"))
        }
        Linearizability::Ok => Ok(()),
    }
}

/// Returns the longest time from a request until its key was next served, or until `end` if it
/// never was. Time within the `excused` periods, which must not overlap, does not count.
///
/// Each key is judged alone, so that the replies of other groups cannot hide an outage.
#[must_use]
pub fn longest_outage(operations: &[Operation], end: u64, excused: &[Range<u64>]) -> Duration {
    let lengths = outages(operations, end).into_iter().map(|outage| unexcused(&outage, excused));
    lengths.max().unwrap_or_default()
}

fn unexcused(outage: &Range<u64>, excused: &[Range<u64>]) -> Duration {
    let overlap = |period: &Range<u64>| {
        period.end.min(outage.end).saturating_sub(period.start.max(outage.start))
    };
    Duration::from_nanos(outage.end - outage.start - excused.iter().map(overlap).sum::<u64>())
}

/// Returns the interruption that each event has caused: the longest outage of a key between that
/// event and the next one. `events` are ascending times. Time within `excused` does not count.
#[must_use]
pub fn interruptions(
    operations: &[Operation],
    end: u64,
    events: &[u64],
    excused: &[Range<u64>],
) -> Vec<Duration> {
    let mut longest = vec![Duration::ZERO; events.len()];
    for outage in outages(operations, end) {
        // A request that an event interrupts was sent before it, so go by the end of the outage.
        if let Some(event) = events.partition_point(|at| *at <= outage.end).checked_sub(1) {
            longest[event] = longest[event].max(unexcused(&outage, excused));
        }
    }
    longest
}

/// Returns, for each request before `end`, the time until its key was next served.
fn outages(operations: &[Operation], end: u64) -> Vec<Range<u64>> {
    let mut acks = BTreeMap::<_, Vec<u64>>::new();
    for operation in operations {
        if let Completion::Ok(_) = operation.outcome
            && let Some(time) = operation.return_time
        {
            acks.entry(operation.key()).or_default().push(time);
        }
    }
    for times in acks.values_mut() {
        times.sort_unstable();
    }

    let requests = operations.iter().filter(|op| op.key().is_some() && op.call_time < end);
    let outages = requests.map(|request| {
        let from = request.call_time;
        let times = acks.get(&request.key()).map_or(&[][..], Vec::as_slice);
        from..*times.get(times.partition_point(|time| *time < from)).unwrap_or(&end)
    });
    outages.collect()
}
