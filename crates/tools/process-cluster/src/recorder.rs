//! Records the operations of all clients as one history, with timestamps from a single clock.

use std::{
    cell::{Cell, Ref, RefCell},
    io::{BufWriter, Write},
    rc::Rc,
    time::{Duration, Instant},
};

use history_checker::{
    Completion, History, HistoryHeader, Invocation, Mark, MarkKind, Operation, ReturnValue,
    TxnStep, Writer,
};

use crate::{
    Error, ErrorKind,
    store::{Client, Connections},
};

/// The time limit for an operation. It exceeds the usual injected outages, so that most outcomes
/// are known.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The history of a run: client operations and injected faults.
pub struct Recorder {
    start: Instant,
    operations: RefCell<Vec<Operation>>,
    /// The events for the timeline, such as kills and partitions.
    marks: RefCell<Vec<Mark>>,
    next_operation_id: Cell<u64>,
    next_client_id: Cell<u64>,
}

impl Recorder {
    /// Creates an empty history and starts its clock.
    #[must_use]
    pub fn new() -> Rc<Self> {
        Rc::new(Self {
            start: Instant::now(),
            operations: RefCell::default(),
            marks: RefCell::default(),
            next_operation_id: Cell::new(1),
            next_client_id: Cell::new(1),
        })
    }

    /// Returns the nanoseconds since the start.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Returns the operations recorded so far.
    pub fn operations(&self) -> Ref<'_, Vec<Operation>> {
        self.operations.borrow()
    }

    /// Prints a progress line with the seconds since the start.
    pub fn log(&self, text: &str) {
        let line = format!("{:>6.2} s  {text}\n", self.start.elapsed().as_secs_f64());
        // `eprintln!` would panic if standard error is closed.
        let _ = std::io::stderr().write_all(line.as_bytes());
    }

    /// Prints an event and records it for the timeline.
    pub fn mark(&self, kind: MarkKind, text: String) {
        self.log(&text);
        self.marks.borrow_mut().push(Mark { mark: text, at: self.now(), until: None, kind });
    }

    /// Records the end of the latest event whose text starts with `prefix`.
    pub fn end_mark(&self, prefix: &str) {
        let mut marks = self.marks.borrow_mut();
        if let Some(mark) = marks.iter_mut().rfind(|mark| mark.mark.starts_with(prefix)) {
            mark.until = Some(self.now());
        }
    }

    fn allocate_id(counter: &Cell<u64>) -> u64 {
        counter.replace(counter.get() + 1)
    }

    /// Creates the operation for a transaction. Each gets a new client id, because transactions may
    /// overlap.
    #[must_use]
    pub fn new_txn(&self, invoked_at: u64, steps: Vec<TxnStep>) -> Operation {
        let id = Self::allocate_id(&self.next_operation_id);
        let client = Self::allocate_id(&self.next_client_id);
        Operation::invoked(id, client, invoked_at, Invocation::Txn { steps })
    }

    /// Records an operation that has just returned.
    pub fn record(&self, operation: Operation) {
        self.operations.borrow_mut().push(operation);
    }

    /// Returns a copy of the history, as [`Self::save`] writes it.
    #[must_use]
    pub fn history(&self, seed: u64, command: &str) -> History {
        History {
            header: Some(header(seed, command)),
            operations: self.operations().clone(),
            marks: self.marks.borrow().clone(),
        }
    }

    /// Writes the history to `output`.
    pub fn save(
        &self,
        output: &mut dyn Write,
        seed: u64,
        command: &str,
    ) -> Result<(), history_checker::Error> {
        let mut writer = Writer::new(BufWriter::new(output), &header(seed, command))?;
        for mark in self.marks.borrow().iter() {
            writer.mark(mark)?;
        }
        for operation in self.operations().iter() {
            writer.record(operation)?;
        }
        writer.finish()?;
        Ok(())
    }
}

fn header(seed: u64, command: &str) -> HistoryHeader {
    HistoryHeader {
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        seed: Some(seed),
        command: Some(command.to_owned()),
        ..HistoryHeader::default()
    }
}

/// A client that records every operation and its outcome.
pub struct RecordingClient {
    client: Client,
    recorder: Rc<Recorder>,
    client_id: u64,
}

impl RecordingClient {
    /// Creates a client that records into `recorder`.
    #[must_use]
    pub fn new(recorder: &Rc<Recorder>, connections: &Connections, seed: u64) -> Self {
        let client = Client::new(connections, seed, OPERATION_TIMEOUT);
        let client_id = Recorder::allocate_id(&recorder.next_client_id);
        Self { client, recorder: Rc::clone(recorder), client_id }
    }

    /// Executes and records an operation. Returns its outcome, and the error if there was one.
    pub async fn execute(&mut self, action: Invocation) -> (Completion, Option<Error>) {
        let id = Recorder::allocate_id(&self.recorder.next_operation_id);
        let pending = Operation::invoked(id, self.client_id, self.recorder.now(), action);
        let result = self.client.send(&pending.action).await;
        let now = self.recorder.now();

        let (operation, error) = match result {
            Ok((result, version)) => {
                let version = version.map(|version| version.0);
                (Operation { version, ..pending.completed(now, result) }, None)
            }
            Err(error) if error.kind == ErrorKind::OutcomeUnknown => {
                // The operation may still take effect. Continue under a new client id, because a
                // client in a history has at most one operation in flight.
                self.client_id = Recorder::allocate_id(&self.recorder.next_client_id);
                (pending, Some(error))
            }
            Err(error) => (pending.failed(now), Some(error)),
        };

        let outcome = operation.outcome.clone();
        self.recorder.record(operation);
        (outcome, error)
    }

    /// Reads a key, retrying after errors. Returns `None` if no read succeeds within `timeout`, and
    /// `Some(None)` if the key does not exist.
    pub async fn get_with_retries(
        &mut self,
        key: &[u8],
        timeout: Duration,
    ) -> Option<Option<Vec<u8>>> {
        let deadline = Instant::now() + timeout;
        loop {
            let (outcome, _) = self.execute(Invocation::Get { key: key.to_vec() }).await;
            if let Completion::Ok(ReturnValue::Value(value)) = outcome {
                return Some(value);
            }
            if Instant::now() >= deadline {
                return None;
            }
        }
    }
}
