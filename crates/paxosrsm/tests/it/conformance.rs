//! Runs the conformance suite on this crate's state machines.

use bytes::Bytes;
use paxosrsm::{
    ClientId, SeqNum,
    conformance::{self, CommandRecorder},
    sessions::{Command, Sessions},
    state_machine::Raw,
};

#[test]
fn command_recorder_passes_state_machine_suite() {
    let words = ["", "a", "b", "a", "a longer one"];
    let commands = words.map(Bytes::from).map(Raw);
    conformance::state_machine(CommandRecorder::default, &commands, &[Raw::default()]);
}

#[test]
fn sessions_pass_state_machine_suite() {
    let execute = |client, seq, command: &'static str| Command::Execute {
        client: ClientId::lowest(client),
        seq: SeqNum(seq),
        command: Raw(Bytes::from_static(command.as_bytes())),
    };
    let commands = [
        execute(1, 1, "too early"),
        Command::Register { nonce: 0 },
        execute(1, 1, "a"),
        Command::Register { nonce: 0 },
        execute(2, 1, "b"),
        execute(2, 1, "b"),
        Command::Register { nonce: 0 },
        execute(1, 2, "evicted by client 3"),
        execute(3, 9, "c"),
        execute(3, 8, "stale"),
    ];
    let initial = || Sessions::with_limit(CommandRecorder::default(), 2);
    conformance::state_machine(initial, &commands, &[Raw::default()]);
}
