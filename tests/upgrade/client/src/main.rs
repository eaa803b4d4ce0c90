//! `upgrade-client ADDRS TIMEOUT_MS`: executes the requests on its standard input, until that closes.
//!
//! This file must compile against the last release too, so it uses only the documented API of that.

use std::{
    io::{self, Write as _},
    process, thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use cluster::{
    Bytes, Client, Expect, Expiry, KeyRange, Txn, Write,
    lockmgr::{LockMode, LockSpec, Session, Token},
    txn2pc,
    watch::Watch,
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use upgrade_client::{Change, Failure, Outcome, Reply, Request, Step};

/// The lease of the lock session. It outlasts each failover, so a lost lock is a failure.
const LEASE: Duration = Duration::from_secs(30);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [addrs, timeout_ms] = &arguments[..] else {
        bail!("usage: upgrade-client ADDRS TIMEOUT_MS")
    };
    let timeout = Duration::from_millis(timeout_ms.parse()?);
    let client = Client::connect(addrs).await?.with_timeout(timeout);
    let mut state = State { client, timeout, session: None, watch: None };

    // A thread reads the input, because the client renews its sessions between two requests.
    let (sender, mut lines) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lines() {
            _ = sender.send(line);
        }
        // The driver has ended. A call that waits for its stopped nodes must not outlive it.
        process::exit(0);
    });
    while let Some(line) = lines.recv().await {
        let request = serde_json::from_str(&line?)?;
        let outcome: Outcome = state.execute(request).await.map_err(|error| Failure {
            message: error.to_string(),
            is_outcome_unknown: error.downcast_ref().is_none_or(cluster::Error::is_outcome_unknown),
        });
        if writeln!(io::stdout(), "{}", serde_json::to_string(&outcome)?).is_err() {
            // The driver has ended, and has said why.
            break;
        }
    }
    Ok(())
}

struct State {
    client: Client,
    timeout: Duration,
    /// Is opened by the first request for a lock, and lasts through the whole upgrade.
    session: Option<Session>,
    watch: Option<Watch>,
}

impl State {
    async fn execute(&mut self, request: Request) -> Result<Reply> {
        let client = &self.client;
        match request {
            Request::Get { key } => return Ok(Reply::Value(client.get(key).await?.map(text))),
            Request::Put { key, value } => _ = client.put(key, value).await?,
            Request::Append { key, value } => _ = client.append(key, value).await?,
            Request::Delete { key } => _ = client.delete(key).await?,
            Request::Cas { key, expect, value } => {
                let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
                return Ok(Reply::Swapped(client.cas(key, expect, value).await?.is_some()));
            }
            Request::PutExpiring { key, value, ttl } => {
                client.put_expiring(key, value, Expiry::In(ttl)).await?;
            }
            Request::ExpireAt { key, deadline } => {
                client.expire(key, Expiry::At(deadline.into())).await?;
            }
            Request::Transaction(steps) => {
                return Ok(Reply::Reads(client.transaction(|txn| run_steps(txn, &steps)).await?));
            }
            Request::Acquire { name } => return self.acquire(&name).await,
            Request::Release { name, token } => {
                let session = self.session.as_ref().context("no lock was acquired")?;
                session.release(name.as_str().into(), Some(Token(token))).await?;
            }
            Request::Watch { prefix } => {
                self.watch = Some(client.watch(KeyRange::prefix(prefix), None).await?);
            }
            Request::Changes { wait } => return self.changes_within(wait).await,
            Request::CatchUp => return self.catch_up().await,
        }
        Ok(Reply::Done)
    }

    async fn acquire(&mut self, name: &str) -> Result<Reply> {
        let session = match &self.session {
            Some(session) => session,
            None => self.session.insert(self.client.lock_session(LEASE).await?),
        };
        let grants = session.acquire(vec![LockSpec::new(name, LockMode::X)], self.timeout).await?;
        let token =
            grants.first().and_then(|grant| grant.token).context("the grant has no token")?;
        Ok(Reply::Token(token.0))
    }

    async fn changes_within(&mut self, wait: Duration) -> Result<Reply> {
        let watch = self.watch.as_mut().context("no watch was started")?;
        let deadline = Instant::now() + wait;
        let mut changes = Vec::new();
        while let Ok(change) = timeout_at(deadline, watch.next()).await {
            changes.extend(convert(change?)?);
        }
        Ok(Reply::Changes(changes))
    }

    async fn catch_up(&mut self) -> Result<Reply> {
        let watch = self.watch.as_mut().context("no watch was started")?;
        let mut changes = Vec::new();
        while let Some(change) = watch.catch_up().await? {
            changes.extend(convert(change)?);
        }
        Ok(Reply::Changes(changes))
    }
}

async fn run_steps(txn: Txn, steps: &[Step]) -> Result<Vec<Option<String>>, txn2pc::Error> {
    let mut reads = Vec::new();
    for step in steps.iter().cloned() {
        match step {
            Step::Read { key } => reads.push(txn.get(key).await?.map(text)),
            Step::ReadForUpdate { key } => reads.push(txn.get_for_update(key).await?.map(text)),
            Step::Append { key, value } => txn.append(key, value),
        }
    }
    Ok(reads)
}

fn convert(change: cluster::Change) -> Result<Option<Change>> {
    let key = text(change.key);
    match change.write {
        Write::Set { value, .. } => Ok(Some(Change { key, value: Some(text(value)) })),
        Write::Delete => Ok(Some(Change { key, value: None })),
        Write::Deadline(_) => Ok(None),
        Write::Append(_) => bail!("the watch has returned an append to {key}, which nobody sent"),
    }
}

fn text(bytes: Bytes) -> String {
    String::from_utf8_lossy(&bytes).into_owned()
}
