//! The conformance suite for implementations of [`Service`](crate::Service) and [`StateMachine`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::sessions::{Command, Sessions};
use crate::state_machine::{
    Codec, LazySnapshot, Raw, SnapshotReader, StateMachine, read_all, read_serde,
};

/// Runs the tests of [`state_machine`] on a service. They compare snapshots byte by byte, so the state
/// must not contain a `HashMap`.
///
/// # Panics
///
/// If a check fails.
pub fn service<S: crate::Service>(
    initial: impl Fn() -> S,
    commands: impl IntoIterator<Item = S::Command>,
    queries: &[S::Query],
) {
    let commands: Vec<_> = commands.into_iter().map(Command::Idempotent).collect();
    state_machine(|| Sessions::new(initial()), &commands, queries);
}

/// Reads the snapshot of a service from memory. Rejects trailing bytes.
#[must_use]
pub fn restore<S: crate::Service>(snapshot: &Bytes) -> Option<S> {
    read_all(snapshot, S::read_snapshot)
}

/// Tests that a [`StateMachine`] is deterministic and that its snapshots and encodings round-trip.
///
/// The suite applies `commands` to states from `initial` and runs `queries` in between. It covers
/// only the behavior that these exercise.
///
/// # Panics
///
/// If a check fails.
pub fn state_machine<M: StateMachine>(
    initial: impl Fn() -> M,
    commands: &[M::Command],
    queries: &[M::Query],
) {
    let commands = &commands.iter().map(Codec::to_bytes).collect::<Vec<_>>();
    for command in commands {
        assert_canonical_encoding::<M::Command>(command);
    }
    for query in queries {
        assert_canonical_encoding::<M::Query>(&query.to_bytes());
    }

    equal_commands_give_equal_snapshots(&initial, commands);
    restored_machine_behaves_like_original(&initial, commands, queries);
    queries_do_not_change_state(&initial, commands, queries);
    snapshot_ignores_later_commands(&initial, commands);
    truncated_snapshot_is_not_taken_as_complete(&initial, commands);
}

fn apply_all<M: StateMachine>(machine: &mut M, commands: &[Bytes]) -> Vec<Bytes> {
    let decode = |command| M::Command::decode(command).expect("the command decodes");
    commands.iter().map(|command| machine.apply(decode(command)).to_bytes()).collect()
}

fn snapshot<M: StateMachine>(machine: &M) -> Bytes {
    Bytes::from(machine.snapshot().into_bytes())
}

/// Shows only the bytes around the first difference. A state machine need not implement `Debug`.
#[track_caller]
fn assert_same_snapshot(found: &[u8], expected: &[u8], message: &str) {
    if found != expected {
        let at = found.iter().zip(expected).take_while(|(a, b)| a == b).count();
        let found = bytes_around(found, at).escape_ascii();
        let expected = bytes_around(expected, at).escape_ascii();
        panic!("{message}, first at byte {at}\n   found: {found}\nexpected: {expected}");
    }
}

fn bytes_around(bytes: &[u8], at: usize) -> &[u8] {
    &bytes[at.saturating_sub(32)..bytes.len().min(at + 32)]
}

/// Returns the encoded result of each query.
fn query_all<M: StateMachine>(machine: &M, queries: &[M::Query]) -> Vec<Bytes> {
    let run_query = |query: &M::Query| {
        let query = M::Query::decode(&query.to_bytes()).expect("the query decodes");
        machine.query(query).to_bytes()
    };
    queries.iter().map(run_query).collect()
}

fn equal_commands_give_equal_snapshots<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
) {
    let mut first = initial();
    let mut second = initial();
    for command in commands {
        let command = std::slice::from_ref(command);
        let expected = apply_all(&mut first, command);
        let actual = apply_all(&mut second, command);
        assert_eq!(expected, actual, "equal states gave different responses");
        assert_canonical_encoding::<M::Response>(&expected[0]);
    }

    assert_same_snapshot(
        &snapshot(&first),
        &snapshot(&second),
        "equal states gave different snapshots",
    );
}

fn restored_machine_behaves_like_original<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
    queries: &[M::Query],
) {
    for cut in 0..=commands.len() {
        let (before, after) = commands.split_at(cut);
        let mut original = initial();
        apply_all(&mut original, before);
        let bytes = snapshot(&original);
        let mut restored =
            crate::state_machine::restore::<M>(&bytes).expect("the snapshot is valid");

        assert_same_snapshot(
            &snapshot(&restored),
            &bytes,
            &format!("restored after {cut} commands: snapshots differ"),
        );

        let expected = query_all(&original, queries);
        assert_eq!(
            query_all(&restored, queries),
            expected,
            "restored after {cut} commands: query results differ"
        );
        for result in &expected {
            assert_canonical_encoding::<M::QueryResult>(result);
        }

        assert_eq!(
            apply_all(&mut restored, after),
            apply_all(&mut original, after),
            "restored after {cut} commands: responses differ"
        );
        assert_same_snapshot(
            &snapshot(&restored),
            &snapshot(&original),
            &format!("restored after {cut} commands: final states differ"),
        );
    }
}

fn queries_do_not_change_state<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
    queries: &[M::Query],
) {
    let mut queried = initial();
    let mut control = initial();
    for command in commands {
        let command = std::slice::from_ref(command);
        query_all(&queried, queries);
        assert_eq!(
            apply_all(&mut queried, command),
            apply_all(&mut control, command),
            "a query changed the state"
        );
    }

    assert_same_snapshot(&snapshot(&queried), &snapshot(&control), "a query changed the state");
}

fn snapshot_ignores_later_commands<M: StateMachine>(initial: &impl Fn() -> M, commands: &[Bytes]) {
    let (before, after) = commands.split_at(commands.len() / 2);
    let mut machine = initial();
    apply_all(&mut machine, before);
    let eager = machine.snapshot();
    let lazy = machine.snapshot();
    let eager = eager.into_bytes();

    apply_all(&mut machine, after);
    assert_same_snapshot(&lazy.into_bytes(), &eager, "later commands changed a snapshot");
}

fn truncated_snapshot_is_not_taken_as_complete<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
) {
    let mut machine = initial();
    apply_all(&mut machine, commands);
    let complete = snapshot(&machine);

    for cut in 0..complete.len() {
        // A prefix may be a valid snapshot of another state, but not of the same state.
        if let Some(truncated) = crate::state_machine::restore::<M>(&complete.slice(..cut)) {
            assert_ne!(
                snapshot(&truncated),
                complete,
                "the first {cut} bytes restore the complete state"
            );
        }
    }
}

/// Checks that `encoded`, and each of its prefixes that decodes as a `T`, re-encodes to the same
/// bytes.
///
/// # Panics
///
/// If the bytes differ, or `encoded` does not decode.
pub fn assert_canonical_encoding<T: Codec>(encoded: &Bytes) {
    let value = T::decode(encoded).expect("the encoding is valid");
    assert_eq!(value.to_bytes(), encoded, "re-encoding changed the bytes");
    for cut in 0..encoded.len() {
        if let Some(truncated) = T::decode(&encoded.slice(..cut)) {
            assert_eq!(truncated.to_bytes(), encoded.slice(..cut), "prefix of {cut} bytes");
        }
    }
}

/// A service and state machine for tests that records its commands, which exposes any loss or reordering.
///
/// Every response and query result is the number of commands applied so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CommandRecorder(pub Vec<Bytes>);

impl crate::Service for CommandRecorder {
    type Command = Raw;
    type Response = u64;
    type Query = Raw;
    type QueryResult = u64;

    fn apply(&mut self, command: Raw) -> u64 {
        StateMachine::apply(self, command)
    }

    fn query(&self, query: Raw) -> u64 {
        StateMachine::query(self, query)
    }
}

impl StateMachine for CommandRecorder {
    type Command = Raw;
    type Response = u64;
    type Query = Raw;
    type QueryResult = u64;
    type Scheduler = ();

    fn apply(&mut self, Raw(command): Raw) -> u64 {
        self.0.push(command);
        self.0.len() as u64
    }

    fn query(&self, _: Raw) -> u64 {
        self.0.len() as u64
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(1, self.0.clone())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(1, input).map(Self)
    }
}

impl crate::Metered for CommandRecorder {}
