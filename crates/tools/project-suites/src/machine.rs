//! The simulated hardware of one host, and the faults of single calls.

use std::{
    future::pending,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{self, Poll},
    time::Duration,
};

use anyhow::Context;
use net::{Addr, Network};
use project::{
    NoReply,
    machine::{CALL_EVENTS, Machine, OWN_LOG_PREFIX, Port, Transport, name, open_or_init},
};
use protocol::{Gid, Log, Lsn, NodeId, Rng};
use tokio::time::sleep;
use virtual_hardware::Volume;
use wal::NodeStorage;

/// The share of calls on a lossy network that meet each of the four faults, per mille.
const FAULT_RATE: u64 = 60;
/// The longest time by which a lossy network delays a request or its copy.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// A machine from one of its starts to its next crash.
pub(crate) struct SimulatedMachine {
    pub(crate) id: NodeId,
    pub(crate) network: Arc<dyn Network>,
    /// `None` on a client.
    pub(crate) volume: Option<Arc<Volume>>,
    /// Whether calls meet faults. All machines share it.
    pub(crate) is_lossy: Arc<AtomicBool>,
    /// Whether each call that meets no other fault is repeated. All machines share it.
    pub(crate) is_repeating: Arc<AtomicBool>,
    /// Whether the syncs of the logs from `Host::open_log` hang. All machines share it.
    pub(crate) own_logs_hang: Arc<AtomicBool>,
    pub(crate) seed: u64,
}

/// Returns the address of a port.
pub(crate) fn addr(node: NodeId, port: Port) -> Addr {
    format!("{}:{}", name(node), port as u8 + 1).into()
}

impl Machine for SimulatedMachine {
    fn network(&self) -> Arc<dyn Network> {
        Arc::clone(&self.network)
    }

    fn addr(&self, node: NodeId, port: Port) -> Addr {
        addr(node, port)
    }

    fn open_storage(&self, name: &str, group: Gid) -> anyhow::Result<NodeStorage> {
        let volume = self.volume.as_ref().context("a client has no disk")?;
        let storage = open_or_init(volume.disk(name), self.id, group, Volume::log_config())?;
        let mut storage = volume.add_latency(storage);
        if name.starts_with(OWN_LOG_PREFIX) {
            let hangs = Arc::clone(&self.own_logs_hang);
            storage.log = Box::new(OwnLog { log: storage.log, hangs });
        }
        Ok(storage)
    }

    fn wrap_transport(&self, direct: Transport) -> Transport {
        let is_lossy = Arc::clone(&self.is_lossy);
        let is_repeating = Arc::clone(&self.is_repeating);
        let rng = Mutex::new(Rng::new(self.seed));

        Arc::new(move |to, envelope| {
            let mut rng = rng.lock().unwrap();
            let drawn = CallFault::draw(&mut rng).filter(|_| is_lossy.load(Relaxed));
            let repeat = is_repeating.load(Relaxed).then_some(CallFault::Duplicate);
            let Some(fault) = drawn.or(repeat) else {
                return direct(to, envelope);
            };

            let request = envelope.summary.as_str();
            let verb = fault.verb();
            tracing::debug!(target: CALL_EVENTS, request, "[network {verb} {}] {request}", name(to));

            let send_late = |envelope, delay| {
                let direct = Arc::clone(&direct);
                // In a task of its own, the request arrives even if the caller has given up by then.
                tokio::spawn(async move {
                    sleep(delay).await;
                    direct(to, envelope).await
                })
            };
            let delay = rng.between(Duration::ZERO, MAX_DELAY);
            match fault {
                CallFault::LoseRequest => Box::pin(pending()),
                CallFault::LoseReply => {
                    send_late(envelope, Duration::ZERO);
                    Box::pin(pending())
                }
                CallFault::Delay => {
                    let reply = send_late(envelope, delay);
                    Box::pin(async { reply.await.unwrap_or(Err(NoReply)) })
                }
                CallFault::Duplicate => {
                    send_late(envelope.clone(), delay);
                    direct(to, envelope)
                }
            }
        })
    }
}

/// A log of the design, which can hang while the log of a given layer works.
struct OwnLog {
    log: Box<dyn Log + Send>,
    hangs: Arc<AtomicBool>,
}

impl Log for OwnLog {
    fn append(&mut self, record: &[u8]) {
        self.log.append(record);
    }

    fn submit(&mut self) {
        self.log.submit();
    }

    fn poll_durable(&mut self, cx: &mut task::Context<'_>) -> Poll<io::Result<Lsn>> {
        // Nobody needs to be woken, because such a hang always ends with a power cut.
        if self.hangs.load(Relaxed) { Poll::Pending } else { self.log.poll_durable(cx) }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.log.truncate_prefix(first_needed);
    }
}

/// What a lossy network does to a call.
#[derive(Clone, Copy)]
enum CallFault {
    LoseRequest,
    LoseReply,
    Delay,
    Duplicate,
}

impl CallFault {
    const ALL: [Self; 4] = [Self::LoseRequest, Self::LoseReply, Self::Delay, Self::Duplicate];

    fn draw(rng: &mut Rng) -> Option<Self> {
        rng.chance(FAULT_RATE * Self::ALL.len() as u64).then(|| rng.pick(&Self::ALL))
    }

    /// Returns the words before the name of the server.
    fn verb(self) -> &'static str {
        match self {
            Self::LoseRequest => "loses the call to",
            Self::LoseReply => "loses the reply of",
            Self::Delay => "delays the call to",
            Self::Duplicate => "will repeat the call to",
        }
    }
}
