//! State machines that each violate one rule of the contract.

use std::{
    cell::Cell,
    io::Read,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use paxosrsm::{
    StateMachine, conformance,
    state_machine::{LazySnapshot, Reader, SnapshotReader, put_bytes},
};

const SNAPSHOT_OMITS_COUNT: u8 = 0;
const SNAPSHOT_OMITS_LAST_WORD: u8 = 1;
const SNAPSHOT_ORDER_VARIES: u8 = 2;
const USES_GLOBAL_STATE: u8 = 3;
const SNAPSHOT_SHARES_STATE: u8 = 4;
const QUERY_MUTATES_STATE: u8 = 5;
const ACCEPTS_TRUNCATED_SNAPSHOT: u8 = 6;
pub(crate) const NO_FLAW: u8 = u8::MAX;

/// A list of words with the flaw `FLAW`. A command returns the count, and a query the last word.
#[derive(Default)]
pub(crate) struct WordList<const FLAW: u8> {
    words: Arc<Mutex<Vec<Bytes>>>,
    count: u64,
    last: Bytes,
    query_count: Cell<u64>,
}

/// A source of nondeterminism.
static GLOBAL_COUNTER: AtomicU64 = AtomicU64::new(0);

impl<const FLAW: u8> paxosrsm::Metered for WordList<FLAW> {}

impl<const FLAW: u8> StateMachine for WordList<FLAW> {
    type Command = Bytes;
    type Response = u64;
    type Query = ();
    type QueryResult = Bytes;
    type Scheduler = ();

    fn apply(&mut self, word: Bytes) -> u64 {
        self.count += 1;
        self.last = word.clone();
        self.words.lock().expect("not poisoned").push(word);
        match FLAW {
            USES_GLOBAL_STATE => GLOBAL_COUNTER.fetch_add(1, Relaxed),
            QUERY_MUTATES_STATE => self.count + self.query_count.get(),
            _ => self.count,
        }
    }

    fn query(&self, (): ()) -> Bytes {
        self.query_count.set(self.query_count.get() + 1);
        self.last.clone()
    }

    fn snapshot(&self) -> LazySnapshot {
        let count = if FLAW == SNAPSHOT_OMITS_COUNT { 0 } else { self.count };
        let last = if FLAW == SNAPSHOT_OMITS_LAST_WORD { Bytes::new() } else { self.last.clone() };
        let shared = Arc::clone(&self.words);
        let words = shared.lock().expect("not poisoned").clone();

        LazySnapshot::new(move |output| {
            let mut words = match FLAW {
                SNAPSHOT_SHARES_STATE => shared.lock().expect("not poisoned").clone(),
                _ => words,
            };
            if FLAW == SNAPSHOT_ORDER_VARIES {
                let rotation = GLOBAL_COUNTER.fetch_add(1, Relaxed) as usize % words.len().max(1);
                words.rotate_left(rotation);
            }

            let mut snapshot = count.to_le_bytes().to_vec();
            put_bytes(&mut snapshot, &last);
            snapshot.extend_from_slice(&(words.len() as u64).to_le_bytes());
            for word in &words {
                put_bytes(&mut snapshot, word);
            }
            if FLAW == ACCEPTS_TRUNCATED_SNAPSHOT {
                snapshot.extend_from_slice(b"unchecked trailer");
            }
            output.write_all(&snapshot)
        })
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        let mut snapshot = Vec::new();
        input.read_to_end(&mut snapshot).ok()?;
        let snapshot = Bytes::from(snapshot);
        let mut reader = Reader::new(&snapshot);
        let count = reader.u64()?;
        let last = reader.bytes()?;
        let words = (0..reader.u64()?).map(|_| reader.bytes()).collect::<Option<Vec<_>>>()?;
        let machine =
            Self { words: Arc::new(Mutex::new(words)), count, last, query_count: Cell::new(0) };
        if FLAW == ACCEPTS_TRUNCATED_SNAPSHOT { Some(machine) } else { reader.finish(machine) }
    }
}

fn run_suite<const FLAW: u8>() {
    let words = ["", "a", "b", "a", "a longer one", "c", "d", "e", "f", "g", "h", "i", "j", "k"];
    let commands = words.map(Bytes::from);
    conformance::state_machine(WordList::<FLAW>::default, &commands, &[()]);
}

#[test]
fn suite_detects_each_state_machine_flaw() {
    // (flaw, function that runs the suite, text expected in the panic message)
    let flaws: [(&str, fn(), &str); 7] = [
        ("omits count", run_suite::<SNAPSHOT_OMITS_COUNT>, "restored after"),
        ("omits last word", run_suite::<SNAPSHOT_OMITS_LAST_WORD>, "query results differ"),
        ("order varies", run_suite::<SNAPSHOT_ORDER_VARIES>, "different snapshots"),
        ("global state", run_suite::<USES_GLOBAL_STATE>, "different responses"),
        ("shares state", run_suite::<SNAPSHOT_SHARES_STATE>, "later commands changed a snapshot"),
        ("query mutates", run_suite::<QUERY_MUTATES_STATE>, "a query changed the state"),
        (
            "accepts truncation",
            run_suite::<ACCEPTS_TRUNCATED_SNAPSHOT>,
            "restore the complete state",
        ),
    ];
    for (flaw, suite, expected) in flaws {
        let message = simulator::panic_message(flaw, suite);
        assert!(message.contains(expected), "{flaw}: {message}");
    }
}

#[test]
fn suite_passes_without_flaw() {
    run_suite::<NO_FLAW>();
}
