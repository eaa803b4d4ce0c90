//! Deduplicates a retried command, then steps one replica by hand through commits and a snapshot.
//!
//! ```text
//! cargo run -p paxosrsm --example quickstart
//! ```

use bytes::Bytes;
use paxosrsm::{
    ClientId, SeqNum, Slot, StateMachine,
    conformance::CommandRecorder,
    core::{Config, Replica},
    message::{Output, Request},
    sessions::{Command, Response, Sessions},
    single_node::SingleNode,
    snapshot::{Job, Restored, to_file},
    state_machine::Raw,
};
use protocol::{Action, DurableCore, Lsn, NodeId, Time};

pub(crate) fn main() {
    retry_a_command();
    println!();
    let snapshot = step_a_replica();
    println!();
    restore(&snapshot);
}

/// `Sessions` wraps a state machine so that a retried request is applied once.
fn retry_a_command() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let Response::Registered(client) = sessions.apply(Command::Register { nonce: 0 }) else {
        unreachable!("a registration always succeeds");
    };

    // The retry has the same sequence number, so it gets the stored response.
    for _ in 0..2 {
        let command = Raw(Bytes::from_static(b"deposit 10"));
        let seq = SeqNum(1);
        let response: Response<u64> = sessions.apply(Command::Execute { client, seq, command });
        println!("{client:?} sends request 1: {response:?}");
    }
    println!("applied commands: {:?}", sessions.service().0);

    // Without a session nobody could recognize a retry, so the command is not applied.
    let unregistered = Command::Execute {
        client: ClientId::lowest(99),
        seq: SeqNum(1),
        command: Raw(Bytes::new()),
    };
    println!("request of an unregistered client: {:?}", sessions.apply(unregistered));
}

/// Plays the network and the disk for a group of one replica. Returns the replica's last snapshot.
fn step_a_replica() -> Bytes {
    let me = NodeId(1);
    let consensus = SingleNode::recover(me, Slot(0), []).expect("an empty log is valid");
    let config = Config { me, snapshot_bytes: 20 };
    let replica = Replica::new(config, consensus, Restored::initial(CommandRecorder::default()));
    let mut durable_core = DurableCore::new(me, replica, Lsn(0));

    // The first outputs announce the membership.
    durable_core.wake(Time::ZERO);
    while durable_core.next_action().is_some() {}

    let mut snapshot = None;
    for (request_id, item) in (1..).zip(["bread", "milk", "apples", "honey"]) {
        // The replica logs the command, and holds its reply back.
        durable_core.on_request(Time::ZERO, request_id, None, Request::command(Bytes::from(item)));
        let records: Vec<_> = durable_core.drain_records().collect();
        println!("{item}: logged as {records:?}");
        assert!(durable_core.next_action().is_none(), "no reply before the record is durable");

        // Each request logs one record, so the record's LSN equals the request id.
        durable_core.on_durable(Time::ZERO, Lsn(request_id));
        while let Some(action) = durable_core.next_action() {
            match action {
                Action::Reply { reply, .. } => println!("  reply: {reply:?}"),
                Action::Output(Output::Job(Job::Save { upto, payload, .. })) => {
                    let bytes = to_file(upto, payload);
                    println!("  snapshot up to index {}: {} bytes", upto.0, bytes.len());
                    snapshot = Some(bytes);
                }
                _ => {}
            }
        }
    }
    snapshot.expect("the snapshot threshold was reached")
}

/// Reads the state back from a snapshot, whose checksum detects damage.
fn restore(snapshot: &Bytes) {
    let restored =
        Restored::<CommandRecorder>::from_snapshot(snapshot).expect("the snapshot is intact");
    println!("restored up to {}: {:?}", restored.applied.0, restored.machine.0);

    let mut corrupted = snapshot.to_vec();
    corrupted[20] ^= 1;
    match Restored::<CommandRecorder>::from_snapshot(&Bytes::from(corrupted)) {
        Some(_) => println!("a snapshot with one flipped bit is accepted"),
        None => println!("a snapshot with one flipped bit is rejected"),
    }
}
