//! The first byte selects a state machine. Each part of the rest is sent to its replica as a command
//! and as a query. The state must then survive a snapshot.

#![no_main]

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use cluster::registry::Registry;
use fuzz::{SEPARATOR, golden, round_trip};
use paxosrsm::{
    Codec, Service, Slot, StateMachine,
    core::{Config, Replica},
    message::{ClientRequest, Output, Request},
    sessions::{self, Sessions},
    single_node::SingleNode,
    snapshot::Restored,
    state_machine::Raw,
};
use protocol::{Action, DurableCore, Lsn, NodeId, Time};
use shardkv::MigratorCommand::Install;

const ME: NodeId = NodeId(1);
/// The time between two parts, so that leases and deadlines can end.
const INTERVAL: Duration = Duration::from_millis(300);
/// The number of consecutive golden lines in a seed.
const SEED_PARTS: usize = 6;

type Run = Box<dyn Fn(&[&[u8]]) + Send + Sync>;

/// Each initial state, and the requests with which it is seeded.
static MACHINES: LazyLock<Vec<(Run, Vec<Vec<u8>>)>> = LazyLock::new(|| {
    let master = shardmaster::ShardMaster::new(shardmaster::Scheme::default(), 4);
    let (_format, registry): (u8, Registry) =
        Codec::decode(&golden("cluster", "snapshot").remove(0).into()).unwrap();
    // A command of the registry is its current version, and then a change.
    let changes = |version| {
        golden("cluster", "").into_iter().map(|change| [vec![version], change].concat()).collect()
    };
    let mut machines = vec![
        service(golden("kvpaxos", ""), kvpaxos::Store::default()),
        service(golden("shardmaster", ""), master),
        service(changes(0), Registry::default()),
        (Box::new(|parts| run(lockmgr::LockStateMachine::default(), parts)), golden("lockmgr", "")),
        (Box::new(run_pbservice), golden("pbservice", "")),
        service(changes(1), registry),
    ];
    machines.extend(groups::<shardkv::Group>(&["shardkv"]));
    machines.extend(groups::<txn2pc::Participant>(&["txn2pc", "shardkv"]));
    machines.extend(groups::<datastore::Store>(&["datastore", "txn2pc", "shardkv"]));
    machines
});

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    fuzz::mutate(data, size, max_size, seed)
});

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    if let [index, rest @ ..] = input && let Some((run, _)) = MACHINES.get(usize::from(*index)) {
        run(&fuzz::parts(rest));
    }
});

fn run<M: StateMachine>(machine: M, parts: &[&[u8]]) {
    let consensus = SingleNode::recover(ME, Slot(0), []).unwrap();
    let replica = Replica::new(Config::new(ME), consensus, Restored::initial(machine));
    let mut replica = DurableCore::new(ME, replica, Lsn(0));
    let mut now = Time::ZERO;
    replica.wake(now);

    for part in parts {
        let bytes = Bytes::copy_from_slice(part);
        round_trip::<M::Command>(&bytes);
        round_trip::<M::Query>(&bytes);

        let mut requests = Vec::from([false, true].map(|is_command| {
            let caller = net::Caller {
                node: Some(ME),
                role: net::Role::Node,
                version: paxosrsm::ClusterVersion::NEWEST,
            };
            let request = ClientRequest { is_command, bytes: bytes.clone(), membership: None };
            Request::Unvalidated(caller, request)
        }));
        // A chunk of a shard comes from another group, and is validated when it is applied.
        let is_chunk = M::SERVICE == <shardkv::Group>::SERVICE
            && matches!(Codec::decode(&bytes), Some(shardkv::Command::Migrator(Install { .. })));
        if is_chunk {
            requests.push(Request::command(bytes));
        }

        now = now.plus(INTERVAL);
        replica.wake(now);
        requests.push(Request::WallClock(now.since(Time::ZERO)));
        while let Some(request) = requests.pop() {
            replica.on_request(now, 0, None, request);
            while replica.drain_records().count() > 0 {
                replica.on_durable(now, replica.saved_lsn());
            }
            while let Some(action) = replica.next_action() {
                // The server of `lockmgr` proposes its notifications.
                if let Action::Output(Output::Notification(entry)) = action
                    && M::SERVICE == lockmgr::LockStateMachine::SERVICE
                {
                    requests.push(Request::command(entry));
                }
            }
        }
    }
    fuzz::snapshot_round_trip(replica.core().machine::<M>().unwrap());
}

/// Applies the items that a primary makes of its clients' commands, and transfers the state.
fn run_pbservice(parts: &[&[u8]]) {
    use pbservice::{State, StreamItem};
    let mut primary = State::empty();
    let mut backup = State::missing();
    let items = parts.iter().filter_map(|part| round_trip(&Bytes::copy_from_slice(part)));
    for item in items.filter(StreamItem::is_within_limits) {
        primary.apply(&item);
    }

    backup.apply(&primary.begin_transfer());
    while !backup.is_complete() {
        backup.apply(&primary.next_chunk(backup.progress()).0);
    }
    assert_eq!(primary.digest(), backup.digest());
}

/// Returns a service with one open session, in which the seeds send their commands.
fn service<S: Service + Sync>(requests: Vec<Vec<u8>>, service: S) -> (Run, Vec<Vec<u8>>) {
    let wrap = |(bytes, seq): (Vec<u8>, u64)| {
        if S::Command::decode(&bytes.clone().into()).is_none() {
            return bytes;
        }
        let client = sessions::ClientId::lowest(1);
        let seq = protocol::SeqNum(seq);
        sessions::Command::Execute { client, seq, command: Raw(bytes.into()) }.to_bytes().into()
    };
    let run = move |parts: &[&[u8]]| {
        let mut machine = Sessions::new(service.clone());
        machine.apply(sessions::Command::Register { nonce: 0 });
        run(machine, parts);
    };
    (Box::new(run), requests.into_iter().zip(1..).map(wrap).collect())
}

/// Returns the old and the new owner of a migrating shard, from the snapshots of the first layer.
fn groups<M>(layers: &[&str]) -> impl Iterator<Item = (Run, Vec<Vec<u8>>)>
where
    M: StateMachine + Clone + Sync,
{
    golden(layers[0], " owner").into_iter().map(|snapshot| {
        let group = paxosrsm::state_machine::restore::<M>(&snapshot.into()).unwrap();
        let run: Run = Box::new(move |parts| run(group.clone(), parts));
        (run, layers.iter().flat_map(|layer| golden(layer, "")).collect())
    })
}

fn init() {
    let seeds = MACHINES.iter().zip(0..).flat_map(|((_, requests), index)| {
        let sequences = requests.windows(1).chain(requests.windows(SEED_PARTS));
        sequences.map(move |parts| [vec![index], parts.join(SEPARATOR)].concat())
    });
    fuzz::seed("commands", seeds);
}
