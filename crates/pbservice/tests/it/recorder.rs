//! Records client operations for the linearizability checker.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use history_checker::{Invocation, Operation, ReturnValue, check};
use parking_lot::Mutex;
use pbservice::{Client, Error};
use tokio::time::Instant;

/// A generous time limit for the checker.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The history of all clients, with timestamps from one clock.
#[derive(Clone)]
pub struct Recorder(Arc<Shared>);

struct Shared {
    start: Instant,
    next_id: AtomicU64,
    history: Mutex<Vec<Operation>>,
}

/// A client that records each operation.
pub struct RecordingClient {
    client: Client,
    recorder: Recorder,
    /// The id in the history. Replaced after an unknown outcome, since that operation stays pending
    /// forever.
    client_id: u64,
}

impl Recorder {
    pub fn new() -> Self {
        let start = Instant::now();
        Self(Arc::new(Shared { start, next_id: AtomicU64::new(1), history: Mutex::default() }))
    }

    pub fn wrap(&self, client: Client) -> RecordingClient {
        RecordingClient { client, recorder: self.clone(), client_id: self.next_id() }
    }

    fn next_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Relaxed)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.0.start.elapsed().as_nanos()).expect("fits in u64")
    }

    fn record(&self, operation: Operation) {
        self.0.history.lock().push(operation);
    }

    /// Returns the number of completed operations and their maximum latency.
    pub fn stats(&self) -> (u64, Duration) {
        let history = self.0.history.lock();
        let latencies = history.iter().filter_map(|op| Some(op.return_time? - op.call_time));
        (latencies.clone().count() as u64, Duration::from_nanos(latencies.max().unwrap_or(0)))
    }

    /// Asserts that the history is linearizable and has results that could have revealed a
    /// violation.
    pub fn assert_linearizable(&self) {
        let history = self.0.history.lock().clone();
        let report = check(&history, CHECK_TIMEOUT);
        assert!(report.passed(), "linearizability: {report}");
    }
}

impl RecordingClient {
    pub async fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        let operation = self.begin(Invocation::Get { key: key.to_vec() });
        let result = self.client.get(key.clone()).await;
        let outcome =
            result.clone().map(|value| ReturnValue::Value(value.map(|bytes| bytes.to_vec())));
        self.finish(operation, outcome);
        result
    }

    pub async fn put(&mut self, key: &Bytes, value: &Bytes) -> Result<(), Error> {
        let operation = self.begin(Invocation::Put { key: key.to_vec(), value: value.to_vec() });
        let result = self.client.put(key.clone(), value.clone()).await;
        self.finish(operation, result.clone().map(|()| ReturnValue::Done));
        result
    }

    pub async fn append(&mut self, key: &Bytes, value: &Bytes) -> Result<(), Error> {
        let operation = self.begin(Invocation::Append { key: key.to_vec(), value: value.to_vec() });
        let result = self.client.append(key.clone(), value.clone()).await;
        self.finish(operation, result.clone().map(|()| ReturnValue::Done));
        result
    }

    pub async fn delete(&mut self, key: &Bytes) -> Result<bool, Error> {
        let operation = self.begin(Invocation::Delete { key: key.to_vec() });
        let result = self.client.delete(key.clone()).await;
        self.finish(operation, result.clone().map(|_| ReturnValue::Done));
        result
    }

    fn begin(&self, action: Invocation) -> Operation {
        Operation::invoked(self.recorder.next_id(), self.client_id, self.recorder.now(), action)
    }

    fn finish(&mut self, operation: Operation, result: Result<ReturnValue, Error>) {
        let now = self.recorder.now();
        self.recorder.record(match result {
            Ok(reply) => operation.completed(now, reply),
            Err(Error::OutcomeUnknown) => {
                self.client_id = self.recorder.next_id();
                operation
            }
            Err(_) => operation.failed(now),
        });
    }
}
