//! The clients that run throughout the upgrade: one of each kind for each release.
//!
//! Each client is a thread here, which makes its calls through a process of its release. The upgrade
//! must stop nothing, so the first call that fails or times out fails the run.

mod expiry;
mod keys;
mod locks;
mod moves;
mod transactions;
mod watches;

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use history_checker::{Invocation, Operation, ReturnValue};
use parking_lot::{Mutex, MutexGuard};
use protocol::Rng;
use upgrade_client::Change;

use crate::{
    client::Client,
    outages::Accesses,
    programs::{Programs, Release},
    wait::{Poll, now, wait_for},
};

/// The time limit of a call. It is far above the limit of an outage, which is checked at the end.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The hash tag of the shard that keeps moving. Each kind of client has keys in that shard.
pub(crate) const MOVING: &str = "{moving}";

/// A kind of client.
struct Kind {
    name: &'static str,
    /// The work that counts as progress.
    enough: u64,
    run: fn(&mut Worker) -> Result<()>,
}

const KINDS: [Kind; 6] = [
    Kind { name: "keys", enough: 20, run: keys::run },
    Kind { name: "transactions", enough: 5, run: transactions::run },
    Kind { name: "locks", enough: 3, run: locks::run },
    Kind { name: "watches", enough: 5, run: watches::run },
    // The first may have been under way already, so it takes two for a whole one.
    Kind { name: "expiry", enough: 2, run: expiry::run },
    Kind { name: "moves", enough: 2, run: moves::run },
];

/// What the clients have done and seen.
#[derive(Default)]
struct Records {
    progress: Progress,
    /// The first error of a client.
    failure: Option<String>,
    last_id: u64,
    /// The operations on single keys.
    operations: Vec<Operation>,
    transactions: Vec<Operation>,
    accesses: Accesses,
    holds: Vec<locks::Hold>,
    /// The changes that the watches must return.
    written: Vec<Change>,
    /// The changes that the watch of each release has returned.
    watched: BTreeMap<Release, Vec<Change>>,
}

impl Records {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// The amount of work that each client has done.
#[derive(Clone, Default)]
pub(crate) struct Progress(BTreeMap<(&'static str, Release), u64>);

impl Progress {
    fn of(&self, kind: &'static str, release: Release) -> u64 {
        self.0.get(&(kind, release)).copied().unwrap_or_default()
    }

    /// Names a client that has not done enough work since `earlier`.
    pub(crate) fn idle_since(&self, earlier: &Self) -> Option<String> {
        for Kind { name, enough, .. } in KINDS {
            for release in Release::BOTH {
                if self.of(name, release) < earlier.of(name, release) + enough {
                    return Some(format!("the {release} client for {name}"));
                }
            }
        }
        None
    }

    fn describe(&self, kind: &'static str) -> String {
        format!("{} old and {} new", self.of(kind, Release::Old), self.of(kind, Release::New))
    }
}

/// What the threads share.
struct Shared {
    programs: Programs,
    addrs: String,
    is_stopped: AtomicBool,
    are_all_nodes_new: AtomicBool,
    records: Mutex<Records>,
}

impl Shared {
    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    fn connect(&self, release: Release) -> Result<Client> {
        Client::start(&self.programs, release, &self.addrs, CALL_TIMEOUT)
    }
}

/// One client of one release.
struct Worker {
    shared: Arc<Shared>,
    kind: &'static str,
    release: Release,
    client: Client,
    /// The id of the client in the history.
    id: u64,
    rng: Rng,
    values: u64,
}

impl Worker {
    fn new(shared: &Arc<Shared>, kind: &'static str, release: Release) -> Result<Self> {
        let id = shared.records().next_id();
        Ok(Self {
            shared: Arc::clone(shared),
            kind,
            release,
            client: shared.connect(release)?,
            id,
            rng: Rng::new(id),
            values: 0,
        })
    }

    /// Pauses, and returns whether to go on. Without pauses, the clients would starve the nodes of a
    /// small machine, and the outages would measure that.
    fn goes_on_after(&self, pause: Duration) -> bool {
        thread::sleep(pause);
        !self.shared.is_stopped.load(Relaxed)
    }

    /// Returns a value that no client writes again.
    fn unique_value(&mut self) -> String {
        self.values += 1;
        format!("{}.{};", self.id, self.values)
    }

    fn count_work(&self, amount: usize) {
        let progress = &mut self.shared.records().progress;
        *progress.0.entry((self.kind, self.release)).or_default() += amount as u64;
    }

    /// Returns the record of an operation that has just succeeded.
    fn completed(&self, called_at: u64, action: Invocation, result: ReturnValue) -> Operation {
        let id = self.shared.records().next_id();
        Operation::invoked(id, self.id, called_at, action).completed(now(), result)
    }

    /// Notes that a request for `key` has just been served.
    fn record_access(&self, called_at: u64, key: &[u8]) {
        self.shared.records().accesses.record(self.release, key, called_at..now());
    }
}

/// The running clients. Dropping this value stops them.
pub(crate) struct Workload {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<Worker>>>,
}

impl Workload {
    pub(crate) fn start(programs: &Programs, addrs: &str) -> Result<Self> {
        let shared = Arc::new(Shared {
            programs: programs.clone(),
            addrs: addrs.to_owned(),
            is_stopped: AtomicBool::new(false),
            are_all_nodes_new: AtomicBool::new(false),
            records: Mutex::default(),
        });

        // The watches begin before any client writes.
        let mut workers = Vec::new();
        for kind in KINDS {
            for release in Release::BOTH {
                let mut worker = Worker::new(&shared, kind.name, release)?;
                if kind.name == "watches" {
                    watches::begin(&mut worker)?;
                }
                workers.push((worker, kind.run));
            }
        }

        let threads = workers.into_iter().map(|(worker, run)| spawn(worker, run)).collect();
        Ok(Self { shared, threads: Mutex::new(threads) })
    }

    /// Tells the clients that no node will run the old release again.
    pub(crate) fn note_all_nodes_are_new(&self) {
        self.shared.are_all_nodes_new.store(true, Relaxed);
    }

    pub(crate) fn progress(&self) -> Progress {
        self.shared.records().progress.clone()
    }

    /// Fails if a client has failed.
    pub(crate) fn check_running(&self) -> Result<()> {
        match &self.shared.records().failure {
            Some(failure) => bail!("{failure}"),
            None => Ok(()),
        }
    }

    /// Stops the clients, reads the final values, and checks all that the clients have seen.
    pub(crate) fn stop_and_check(&self) -> Result<Report> {
        self.shared.is_stopped.store(true, Relaxed);
        let threads = mem::take(&mut *self.threads.lock());
        wait_for(|| match threads.iter().find(|thread| !thread.is_finished()) {
            Some(_) => Ok(Poll::Pending("a call of a client has not returned".to_owned())),
            None => Ok(Poll::Ready(())),
        })?;
        let mut workers = Vec::new();
        for thread in threads {
            workers.push(thread.join().map_err(|_| anyhow!("a client's thread has panicked"))?);
        }
        self.check_running()?;

        for worker in workers.iter_mut().filter(|worker| worker.kind == "watches") {
            watches::catch_up(worker)?;
        }
        // This client has never seen the store before the switch.
        let mut reader = Worker::new(&self.shared, "final reads", Release::Old)?;
        keys::read_all(&mut reader)?;
        transactions::read_all(&mut reader)?;

        let records = mem::take(&mut *self.shared.records());
        keys::check(&records.operations).context("single keys")?;
        transactions::check(&records.transactions).context("transactions")?;
        locks::check(&records.holds).context("locks")?;
        for release in Release::BOTH {
            watches::check(&records.written, &records.watched[&release])
                .context(format!("the {release} watch"))?;
        }

        let count = |kind| records.progress.describe(kind);
        let summary = vec![
            format!("keys          {} operations: linearizable, no write lost", count("keys")),
            format!("transactions  {}: strictly serializable, none lost", count("transactions")),
            format!("locks         {} grants: one holder, rising tokens", count("locks")),
            format!("watches       {} changes: none missed or repeated", count("watches")),
            format!("expiry        {} keys: each expired, none early", count("expiry")),
            format!("shard moves   by {} commands", count("moves")),
        ];
        Ok(Report { summary, accesses: records.accesses })
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Relaxed);
    }
}

fn spawn(mut worker: Worker, run: fn(&mut Worker) -> Result<()>) -> JoinHandle<Worker> {
    thread::spawn(move || {
        if let Err(error) = run(&mut worker) {
            let failure = format!("the {} client for {}: {error:#}", worker.release, worker.kind);
            worker.shared.records().failure.get_or_insert(failure);
        }
        worker
    })
}

/// The results of a workload whose checks have passed.
pub(crate) struct Report {
    pub(crate) summary: Vec<String>,
    pub(crate) accesses: Accesses,
}
