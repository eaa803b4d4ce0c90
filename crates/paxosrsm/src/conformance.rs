//! What every [`Consensus`] and every [`StateMachine`] must do. The test of an implementation is
//! one call.

mod harness;

mod consensus_checks;

mod command_recorder;

use bytes::Bytes;
use protocol::{Lsn, NodeId};

pub use command_recorder::CommandRecorder;
use harness::Harness;

use crate::{
    agreement::{Consensus, Index},
    state_machine::{Codec, StateMachine},
};

/// How many settled positions an agreement under test may keep behind a snapshot, at most: the
/// suite must be able to leave a member further behind than that.
pub const MAX_TRAILING_SLOTS: u64 = 8;

/// Checks everything an agreement promises, with `members` driven side by side, deterministically
/// and without a clock. `recover` is the agreement of one member: its seed, what the layer above
/// has applied already, and the records of its earlier lives. It must keep at most [`MAX_TRAILING_SLOTS`]
/// positions behind a snapshot, and refuse a past that does not reach back to what was applied.
///
/// # Panics
///
/// If a promise is broken.
pub fn consensus<A: Consensus>(
    members: &[NodeId],
    recover: impl Fn(NodeId, u64, Index, Vec<(Lsn, A::Record)>) -> Result<A, String>,
) {
    let new = || Harness::new(members, &recover);
    consensus_checks::commands_are_applied_once_in_order(new());
    consensus_checks::reply_waits_for_durability(new());
    consensus_checks::query_sees_all_acknowledged_commands(new());
    consensus_checks::restart_replays_committed_commands(new());
    consensus_checks::snapshot_replaces_truncated_log(new());
    consensus_checks::recovery_fails_on_gap_before_log(new());
    consensus_checks::oversized_command_is_rejected(new());
    if members.len() > 1 {
        consensus_checks::lagging_replica_installs_snapshot(new());
        consensus_checks::catch_up_survives_crash_before_truncation(new());
    }
}

/// Checks everything a machine promises, on a run of `commands` applied to `initial`, with all of
/// `queries` asked now and then. What neither of them shows is not checked: the suite is as good as
/// what it is given.
///
/// # Panics
///
/// If a promise is broken.
pub fn state_machine<M: StateMachine>(
    initial: impl Fn() -> M,
    commands: &[M::Command],
    queries: &[M::Query],
) {
    let commands = &commands.iter().map(Codec::to_bytes).collect::<Vec<_>>();
    commands.iter().for_each(assert_canonical_encoding::<M::Command>);
    queries.iter().for_each(|query| assert_canonical_encoding::<M::Query>(&query.to_bytes()));
    equal_commands_give_equal_snapshots(&initial, commands);
    restored_machine_behaves_like_original(&initial, commands, queries);
    queries_do_not_change_state(&initial, commands, queries);
    snapshot_ignores_later_commands(&initial, commands);
    truncated_snapshot_is_not_taken_as_complete(&initial, commands);
}

fn apply_all<M: StateMachine>(machine: &mut M, commands: &[Bytes]) -> Vec<Bytes> {
    let decode = |command| M::Command::decode(command).expect("an encoded command");
    commands.iter().map(|command| machine.apply(decode(command)).to_bytes()).collect()
}

fn snapshot<M: StateMachine>(machine: &M) -> Bytes {
    Bytes::from(machine.snapshot().into_bytes())
}

/// What the machine shows to all these queries.
fn query_all<M: StateMachine>(machine: &M, queries: &[M::Query]) -> Vec<Bytes> {
    let run_query = |query: &M::Query| {
        let query = M::Query::decode(&query.to_bytes()).expect("a form has a meaning");
        machine.query(query).to_bytes()
    };
    queries.iter().map(run_query).collect()
}

fn equal_commands_give_equal_snapshots<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
) {
    let (mut first, mut second) = (initial(), initial());
    for command in commands {
        let command = std::slice::from_ref(command);
        let (expected, actual) = (apply_all(&mut first, command), apply_all(&mut second, command));
        assert_eq!(expected, actual, "equal machines answer one command differently");
        assert_canonical_encoding::<M::Response>(&expected[0]);
    }
    assert_eq!(snapshot(&first), snapshot(&second), "equal machines have different images");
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
        let mut restored = M::restore(&bytes).expect("an image is an image");
        assert_eq!(snapshot(&restored), bytes, "restored after {cut}: another image");
        let expected = query_all(&original, queries);
        assert_eq!(
            query_all(&restored, queries),
            expected,
            "restored after {cut}: it shows another state"
        );
        expected.iter().for_each(assert_canonical_encoding::<M::QueryResult>);
        assert_eq!(
            apply_all(&mut restored, after),
            apply_all(&mut original, after),
            "restored after {cut}"
        );
        assert_eq!(snapshot(&restored), snapshot(&original), "restored after {cut}, then the rest");
    }
}

fn queries_do_not_change_state<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
    queries: &[M::Query],
) {
    let (mut queried, mut control) = (initial(), initial());
    for command in commands {
        let command = std::slice::from_ref(command);
        query_all(&queried, queries);
        assert_eq!(
            apply_all(&mut queried, command),
            apply_all(&mut control, command),
            "a query left a trace"
        );
    }
    assert_eq!(snapshot(&queried), snapshot(&control), "a query left a trace");
}

fn snapshot_ignores_later_commands<M: StateMachine>(initial: &impl Fn() -> M, commands: &[Bytes]) {
    let (before, after) = commands.split_at(commands.len() / 2);
    let mut machine = initial();
    apply_all(&mut machine, before);
    let (eager, lazy) = (machine.snapshot(), machine.snapshot());
    let eager = eager.into_bytes();
    apply_all(&mut machine, after);
    assert_eq!(lazy.into_bytes(), eager, "an image changed after its moment");
}

fn truncated_snapshot_is_not_taken_as_complete<M: StateMachine>(
    initial: &impl Fn() -> M,
    commands: &[Bytes],
) {
    let mut machine = initial();
    apply_all(&mut machine, commands);
    let complete = snapshot(&machine);
    for cut in 0..complete.len() {
        // Whatever a part means, reading it is harmless, and it does not mean the whole.
        if let Some(truncated) = M::restore(&complete.slice(..cut)) {
            assert_ne!(snapshot(&truncated), complete, "cut at {cut}, and it reads as the whole");
        }
    }
}

/// Checks that `encoded` is a form of a `T`, and that none of its beginnings is taken for it.
///
/// # Panics
///
/// If it is not so.
pub fn assert_canonical_encoding<T: Codec>(encoded: &Bytes) {
    let value = T::decode(encoded).expect("a form has a meaning");
    assert_eq!(value.to_bytes(), encoded, "it was read and written again: other bytes");
    for cut in 0..encoded.len() {
        // A beginning may mean something of its own, but then exactly that.
        if let Some(truncated) = T::decode(&encoded.slice(..cut)) {
            assert_eq!(truncated.to_bytes(), encoded.slice(..cut), "cut at {cut}");
        }
    }
}
