//! The single-key workload: random puts, gets, appends, deletes and compare-and-sets.
//!
//! Most operations use a few shared keys, so that clients conflict. The rest append to a key that
//! is private to each client, where the durability check must find every acknowledged value.

use std::{cell::Cell, ops::Range, rc::Rc, time::Duration};

use history_checker::{Completion, Invocation, ReturnValue};
use protocol::Rng;
use tokio::task::JoinSet;

use crate::{Connections, Recorder, RecordingClient};

/// The number of keys that all clients share.
pub(crate) const SHARED_KEYS: u64 = 64;

/// The number of acknowledged appends after which a client takes a new private key. Otherwise the
/// value would reach the store's size limit, and the refused appends would count as an outage.
const APPENDS_PER_KEY: u64 = 10_000;
/// The prefix of all private keys.
pub(crate) const PRIVATE_PREFIX: &str = "client/";
/// The maximum delay between two operations of a client.
const MAX_THINK_TIME: Duration = Duration::from_millis(4);

/// A running single-key workload.
pub struct Workload {
    is_stopped: Rc<Cell<bool>>,
    clients: JoinSet<()>,
    recorder: Rc<Recorder>,
    started_at: u64,
}

impl Workload {
    /// Starts the clients in the current `LocalSet`.
    #[must_use]
    pub fn start(
        recorder: &Rc<Recorder>,
        connections: &Connections,
        seed: u64,
        clients: u64,
    ) -> Self {
        let is_stopped = Rc::new(Cell::new(false));
        let rng = Rng::new(seed);

        let mut tasks = JoinSet::new();
        for index in 0..clients {
            // The factor is an arbitrary prime: the seeds only have to differ.
            let client_seed = seed ^ (index * 7919 + 1);
            let worker = Worker {
                index,
                rng: rng.fork(index + 1),
                client: RecordingClient::new(recorder, connections, client_seed),
                values_generated: 0,
                private_appends: 0,
                last_seen: vec![None; SHARED_KEYS as usize],
                has_cas: !matches!(connections, Connections::Pb(_)),
            };
            tasks.spawn_local(worker.run(Rc::clone(&is_stopped)));
        }

        Self {
            is_stopped,
            clients: tasks,
            recorder: Rc::clone(recorder),
            started_at: recorder.now(),
        }
    }

    /// Stops the clients and waits for their pending operations. Returns the period in which they
    /// were active.
    pub async fn stop(self) -> Range<u64> {
        self.is_stopped.set(true);
        // The period ends now, although pending operations may take longer.
        let stopped_at = self.recorder.now();
        self.clients.join_all().await;
        self.started_at..stopped_at
    }
}

/// Returns the key to which only this client appends, after `appends` acknowledged appends.
pub(crate) fn private_key(client: u64, appends: u64) -> Vec<u8> {
    format!("{PRIVATE_PREFIX}{client:03}/{}", appends / APPENDS_PER_KEY).into_bytes()
}

/// Returns one of the keys that all clients use.
pub(crate) fn shared_key(number: u64) -> Vec<u8> {
    format!("shared/{number:02}").into_bytes()
}

struct Worker {
    index: u64,
    rng: Rng,
    client: RecordingClient,
    /// A counter that makes each written value unique.
    values_generated: u64,
    /// The number of acknowledged appends to private keys.
    private_appends: u64,
    /// The last value seen for each shared key, used as the expected value of a compare-and-set.
    last_seen: Vec<Option<Vec<u8>>>,
    /// Whether the store supports compare-and-set. If not, the worker sends a put instead.
    has_cas: bool,
}

impl Worker {
    async fn run(mut self, is_stopped: Rc<Cell<bool>>) {
        while !is_stopped.get() {
            self.run_operation().await;
            tokio::time::sleep(self.rng.between(Duration::ZERO, MAX_THINK_TIME)).await;
        }
    }

    async fn run_operation(&mut self) {
        let key_index = self.rng.below(SHARED_KEYS);
        let key = shared_key(key_index);
        let value = self.unique_value();
        let action = match self.rng.below(100) {
            0..30 => Invocation::Get { key },
            30..50 => Invocation::Put { key, value },
            50..65 => Invocation::Append { key, value },
            65..70 => Invocation::Delete { key },
            70..80 if !self.has_cas => Invocation::Put { key, value },
            70..80 => {
                Invocation::Cas { key, expect: self.last_seen[key_index as usize].clone(), value }
            }
            _ => Invocation::Append { key: private_key(self.index, self.private_appends), value },
        };

        let (outcome, _) = self.client.execute(action.clone()).await;
        let last_seen = &mut self.last_seen[key_index as usize];
        match (action, outcome) {
            (Invocation::Get { .. }, Completion::Ok(ReturnValue::Value(value))) => {
                *last_seen = value;
            }
            (Invocation::Put { value, .. }, Completion::Ok(_)) => *last_seen = Some(value),
            (Invocation::Delete { .. }, Completion::Ok(_)) => *last_seen = None,
            (Invocation::Append { key, .. }, Completion::Ok(_))
                if key.starts_with(PRIVATE_PREFIX.as_bytes()) =>
            {
                self.private_appends += 1;
            }
            _ => {}
        }
    }

    fn unique_value(&mut self) -> Vec<u8> {
        self.values_generated += 1;
        format!("{}.{};", self.index, self.values_generated).into_bytes()
    }
}
