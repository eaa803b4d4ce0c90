//! The client of a lock service: a session that keeps itself alive, repeats itself safely, and
//! says what it lost.

mod session;
mod shared;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use net::{Addr, CallError, Calls, Network, Peers, PeersConfig, hello::Hello};
use protocol::NodeId;
use tokio::time::Instant;

use crate::{
    Name, Refusal, View,
    clerk::Heard,
    core::LINGER,
    message::{Answer, Refused, Reply, Request},
    server::{BOUNDS, SERVICE, SERVICE_NODE},
    table::LockView,
};
pub use session::Session;

/// How long one try may take.
const TRY: Duration = Duration::from_secs(1);

/// The pause before another try where no clerk says one.
const PAUSE: Duration = Duration::from_millis(50);

/// How long an answer is waited for. Who waits for a lock is told so before that.
#[must_use]
pub fn patience(request: &Request) -> Duration {
    match request {
        Request::Acquire(_) => LINGER + TRY,
        _ => TRY,
    }
}

/// Why an operation failed, and whether it may have been applied.
pub type Error = net::ClientError<Refusal>;

/// The way to one lock service, for as many sessions as wanted. Cheap to clone.
#[derive(Clone)]
pub struct Connections {
    /// For who waits for locks, which may be many and for long.
    queue: Peers<Request, Reply>,
    /// For everything else: who waits must not keep a sign of life from its way, nor a release.
    pulse: Peers<Request, Reply>,
    /// Whom one can ask, and which of them is asked.
    replicas: Arc<[NodeId]>,
    asked: Arc<AtomicUsize>,
}

impl Connections {
    /// To the lock service at `addr`; dialled when first needed.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, cluster: u64, addr: Addr, seed: u64) -> Self {
        Self::to_any(network, cluster, BTreeMap::from([(SERVICE_NODE, addr)]), seed)
    }

    /// To a lock service whose replicas are at these addresses: whoever does not answer is left for the
    /// next one.
    #[must_use]
    pub fn to_any(
        network: Arc<dyn Network>,
        cluster: u64,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let hello = Hello { cluster, node: None, service: SERVICE.to_owned() };
        let replicas = addrs.keys().copied().collect();
        let config = |seed| PeersConfig {
            hello: hello.clone(),
            addrs: addrs.clone(),
            bounds: BOUNDS,
            patience,
            seed,
        };
        let queue = Peers::new(Arc::clone(&network), config(seed));
        Self { queue, pulse: Peers::new(network, config(!seed)), replicas, asked: Arc::default() }
    }

    /// Who holds this name, who waits for it.
    ///
    /// # Errors
    ///
    /// If nobody answered within `budget`.
    pub async fn look(&self, name: Name, budget: Duration) -> Result<Option<LockView>, Error> {
        match self.until(Request::Look(name), budget).await?.0 {
            Answer::Lock(seen) => Ok(seen),
            _ => Err(Error::Unknown),
        }
    }

    /// What is to be seen behind the name `after`, or from the first one on.
    ///
    /// # Errors
    ///
    /// If nobody answered within `budget`.
    pub async fn view(&self, after: Option<Name>, budget: Duration) -> Result<View, Error> {
        match self.until(Request::View(after), budget).await?.0 {
            Answer::View(view) => Ok(*view),
            _ => Err(Error::Unknown),
        }
    }

    /// Ends every connection.
    pub fn close(&self) {
        self.queue.close();
        self.pulse.close();
    }

    /// What one call came to, and what was in its way, in words.
    async fn ask(&self, request: Request) -> (Heard, Option<String>) {
        let waits = matches!(request, Request::Acquire(_));
        let way = if waits { &self.queue } else { &self.pulse };
        let asked = self.asked.load(Relaxed);
        let node = self.replicas.get(asked).copied().unwrap_or(SERVICE_NODE);
        let reply = way.call(node, request).await;
        if !matches!(reply, Ok(Ok(_) | Err(Refused::Table(_))) | Err(CallError::TooBig)) {
            // Whoever else found out meanwhile has gone on already.
            let next = (asked + 1) % self.replicas.len().max(1);
            let _ = self.asked.compare_exchange(asked, next, Relaxed, Relaxed);
        }
        match reply {
            Ok(Ok(answer)) => (Heard::Answer(answer), None),
            Ok(Err(refused)) => {
                let why = format!(": {refused}");
                (Heard::Refused(refused), Some(why))
            }
            Err(error @ CallError::Down(_)) => (Heard::Unreachable, Some(format!(": {error}"))),
            Err(CallError::TooBig) => {
                let refusal = Refusal::Unsound(crate::Unsound::Wants);
                (Heard::Refused(refusal.into()), None)
            }
            Err(error) => (Heard::Silence, Some(format!(": {error}"))),
        }
    }

    /// Asks what is harmless to ask twice until it is answered, and when that was asked.
    async fn until(&self, request: Request, budget: Duration) -> Result<(Answer, Instant), Error> {
        let deadline = Instant::now() + budget;
        let (mut exposed, mut why) = (false, String::new());
        loop {
            let asked = Instant::now();
            match tokio::time::timeout_at(deadline, self.ask(request.clone())).await {
                Ok((Heard::Answer(answer), _)) => return Ok((answer, asked)),
                Ok((Heard::Refused(Refused::Table(refusal)), _)) => {
                    return Err(Error::Refused(refusal));
                }
                Ok((Heard::Refused(Refused::Busy) | Heard::Unreachable, trouble)) => {
                    why = trouble.unwrap_or(why);
                }
                Ok(_) | Err(_) => exposed = true,
            }
            if Instant::now() + PAUSE >= deadline {
                let changes = !matches!(request, Request::Look(_) | Request::View(_));
                return Err(match exposed && changes {
                    true => Error::Unknown,
                    false => Error::Unreachable(why),
                });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
