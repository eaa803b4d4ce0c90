//! A closed loop of clients on the queue. That of `process-cluster` would need a build of every store.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use peers::{duration, flag};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::{
    group::Group,
    queue::{Command, Job},
};

/// Calls the queue over the network.
pub(crate) trait Client: Clone + 'static {
    async fn execute(&self, command: Command) -> Result<Option<Job>>;
    async fn oldest(&self, count: usize) -> Result<Vec<Job>>;
}

/// The acknowledged requests of clients.
#[derive(Default)]
struct History {
    pushed: Vec<Job>,
    popped: Vec<Job>,
    /// Of the requests that ended in the measured time.
    latencies: Vec<Duration>,
}

/// Measures a new group. Fails if a request fails, or if a job was lost or duplicated.
pub(crate) async fn measure<C: Client>(
    connect: impl AsyncFn(&Group) -> Result<C>,
) -> Result<Value> {
    let group = Group::start()?;
    let client = connect(&group).await?;
    let start = Instant::now() + duration("--warmup")?;
    let measured = duration("--duration")?;

    let mut clients = JoinSet::new();
    let mut all = History::default();
    for number in 0..flag("--clients")? {
        clients.spawn_local(run_client(client.clone(), number, start, start + measured));
    }
    for history in clients.join_all().await {
        let History { pushed, popped, latencies } = history?;
        all.pushed.extend(pushed);
        all.popped.extend(popped);
        all.latencies.extend(latencies);
    }

    let mut found = [all.popped, client.oldest(usize::MAX).await?].concat();
    found.sort_unstable();
    all.pushed.sort_unstable();
    ensure!(found == all.pushed, "the popped and remaining jobs differ from those pushed");

    let per_second = all.latencies.len() as f64 / measured.as_secs_f64();
    let mut report = crate::distribution(all.latencies);
    report["per_second"] = per_second.into();
    Ok(report)
}

/// Pushes a job. Then either reads, or pops and pushes in turn, which keeps snapshots small.
async fn run_client(
    client: impl Client,
    number: usize,
    start: Instant,
    end: Instant,
) -> Result<History> {
    let size = peers::size()?;
    let is_read = flag::<String>("--workload")? == "read";
    let mut history = History::default();
    for request in (0_u64..).take_while(|_| Instant::now() < end) {
        let sent_at = Instant::now();
        if is_read && request > 0 {
            ensure!(client.oldest(1).await?.len() == 1, "a read has missed an acknowledged push");
        } else if request.is_multiple_of(2) {
            let job = format!("{:size$}", format!("{number}-{request}"));
            client.execute(Command::Push(job.clone())).await?;
            history.pushed.push(job);
        } else {
            history.popped.extend(client.execute(Command::Pop).await?);
        }
        if (start..end).contains(&Instant::now()) {
            history.latencies.push(sent_at.elapsed());
        }
    }
    Ok(history)
}
