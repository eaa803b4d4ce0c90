//! Runs the conformance suites on this crate's implementations.

use bytes::Bytes;
use paxos::Config;
use paxosrsm::{
    ClientId, ConsensusEngine, SeqNum, Sessions, SingleNode, SingleNodeEngine, Slot,
    conformance::{self, CommandRecorder, MAX_TRAILING_SLOTS},
    sessions::Command,
};
use protocol::{Lsn, NodeId};

const MAX_BATCH_COMMANDS: usize = 1024;

pub(crate) fn members(count: u16) -> Vec<NodeId> {
    (1..=count).map(NodeId).collect()
}

pub(crate) fn paxos_factory(
    members: &[NodeId],
    max_batch_commands: usize,
) -> impl Fn(NodeId, u64, Slot, Vec<(Lsn, paxos::core::NodeRecord)>) -> Result<paxos::core::Paxos, String>
{
    move |me, seed, applied, records| {
        let config = Config {
            trailing_slots: MAX_TRAILING_SLOTS,
            max_batch_commands,
            ..Config::new(me, members.to_vec())
        };
        config.recover(seed, applied, records)
    }
}

#[test]
fn single_node_passes_consensus_suite() {
    conformance::consensus(
        &members(1),
        |me, seed, applied, records| -> Result<SingleNode, String> {
            SingleNodeEngine(me).recover(seed, applied, records)
        },
    );
}

#[test]
fn one_paxos_replica_passes_consensus_suite() {
    conformance::consensus(&members(1), paxos_factory(&members(1), MAX_BATCH_COMMANDS));
}

#[test]
fn three_paxos_replicas_pass_consensus_suite() {
    conformance::consensus(&members(3), paxos_factory(&members(3), MAX_BATCH_COMMANDS));
}

#[test]
fn command_recorder_passes_state_machine_suite() {
    let words = ["", "a", "b", "a", "a longer one"];
    let commands = words.map(Bytes::from);
    conformance::state_machine(CommandRecorder::default, &commands, &[Bytes::new()]);
}

#[test]
fn sessions_pass_state_machine_suite() {
    let execute = |client, seq, command: &'static str| Command::Execute {
        client: ClientId::lowest(client),
        seq: SeqNum(seq),
        command: Bytes::from_static(command.as_bytes()),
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
    conformance::state_machine(initial, &commands, &[Bytes::new()]);
}
