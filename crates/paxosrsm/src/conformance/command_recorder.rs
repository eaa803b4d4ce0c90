//! The simplest machine that shows every mistake: it writes down what it is told.

use bytes::Bytes;

use crate::state_machine::{LazySnapshot, StateMachine, decode, encode};

/// A state machine for tests that records its commands, which exposes any loss or reordering.
///
/// Every response and query result is the number of commands applied so far.
#[derive(Debug, Default)]
pub struct CommandRecorder(pub Vec<Bytes>);

impl StateMachine for CommandRecorder {
    type Command = Bytes;
    type Response = u64;
    type Query = Bytes;
    type QueryResult = u64;
    type Scheduler = ();

    fn apply(&mut self, command: Bytes) -> u64 {
        self.0.push(command);
        self.0.len() as u64
    }

    fn query(&self, _: Bytes) -> u64 {
        self.0.len() as u64
    }

    fn snapshot(&self) -> LazySnapshot {
        let mut snapshot = Vec::new();
        encode(&self.0, &mut snapshot);
        LazySnapshot::new(|| snapshot)
    }

    fn restore(snapshot: &Bytes) -> Option<Self> {
        decode(snapshot).map(Self)
    }
}
