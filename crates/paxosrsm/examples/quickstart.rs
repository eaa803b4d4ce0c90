//! A machine of three lines, replicated: what it takes, and what it survives.
//!
//! ```text
//! cargo run -p paxosrsm --example quickstart
//! ```

use bytes::Bytes;
use paxosrsm::{
    ClientId, Config, Index, Replica, SeqNum, Sessions, SingleNode, StateMachine,
    conformance::CommandRecorder,
    core::Restored,
    message::{Output, Request},
    sessions::{Command, Response},
};
use protocol::{Action, Lsn, NodeId, RawNode, Time};

pub(crate) fn main() {
    // A coat for a machine: the same request twice is one effect.
    let mut sessions = Sessions::new(CommandRecorder::default());
    let Response::Registered(client) = sessions.apply(Command::Register) else { return };
    for _ in 0..2 {
        let command = Bytes::from_static(b"pay the baker");
        let seq = SeqNum(1);
        let response: Response<u64> = sessions.apply(Command::Execute { client, seq, command });
        println!("{client:?} asks for its first request: {response:?}");
    }
    println!("on the tape: {:?}", sessions.machine().0);
    let unregistered =
        Command::Execute { client: ClientId(99), seq: SeqNum(1), command: Bytes::new() };
    println!("a client nobody knows: {:?}\n", sessions.apply(unregistered));

    // A replica of a tape, in a group of one. Nothing is answered before it is durable.
    let me = NodeId(1);
    let single_node =
        SingleNode::recover(me, Index(0), []).expect("nothing is wrong with an empty past");
    let config = Config { me, snapshot_bytes: 20 };
    let replica = Replica::new(config, single_node, Restored::initial(CommandRecorder::default()));
    let mut raw_node = RawNode::new(me, replica, Lsn(0));
    raw_node.wake(Time::ZERO);
    let mut snapshot = None;
    for (request_id, item) in (1..).zip(["bread", "milk", "apples", "honey"]) {
        raw_node.on_request(Time::ZERO, request_id, None, Request::command(Bytes::from(item)));
        println!("{item}: saved as {:?}", raw_node.drain_records().collect::<Vec<_>>());
        assert!(raw_node.next_action().is_none(), "the disk has not said that it is safe");
        raw_node.on_durable(Time::ZERO, Lsn(request_id));
        while let Some(action) = raw_node.next_action() {
            match action {
                Action::Reply { reply, .. } => println!("  answered: {reply:?}"),
                Action::Output(Output::SaveSnapshot { upto, snapshot: lazy }) => {
                    let bytes = Bytes::from(lazy.into_bytes());
                    println!("  a snapshot of everything below {}: {} bytes", upto.0, bytes.len());
                    snapshot = Some(bytes);
                }
                _ => {}
            }
        }
    }
    let snapshot = snapshot.expect("twenty bytes were applied");
    let restored = Restored::<CommandRecorder>::from_snapshot(&snapshot).expect("it is whole");
    println!("\nrestored up to {}: {:?}", restored.applied.0, restored.machine.0);
    let mut corrupted = snapshot.to_vec();
    corrupted[20] ^= 1;
    let is_rejected = Restored::<CommandRecorder>::from_snapshot(&Bytes::from(corrupted)).is_none();
    println!("with one bit flipped it is {}", if is_rejected { "refused" } else { "believed" });
}
