//! The input is read as a snapshot file, and as the state of every state machine.

#![no_main]

use std::{io, sync::Arc};

use bytes::Bytes;
use cluster::registry::Registry;
use fuzz::golden;
use paxosrsm::{
    StateMachine,
    sessions::{Command, Sessions},
    snapshot::Restored,
};
use wal::{
    SimDisk,
    snapshots::{MAGIC, SnapshotStore, file_name},
};

const INDEX: u64 = 0;
/// The size of the length and the checksum at the end of a file.
const TRAILER_BYTES: usize = 12;

type Kv = Sessions<kvpaxos::Store>;

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    fuzz::mutate(data, size, max_size, seed)
});

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    if input.first() == MAGIC.first() {
        read_file(input);
        let len = input.len() as u64;
        let checksum = crc32c::crc32c(input);
        read_file(&[input, &len.to_le_bytes(), &checksum.to_le_bytes()].concat());
    }
    let input = &Bytes::copy_from_slice(input);
    restore::<Kv>(input);
    restore::<Sessions<shardmaster::ShardMaster>>(input);
    restore::<Sessions<Registry>>(input);
    restore::<lockmgr::LockStateMachine>(input);
    restore::<shardkv::Group>(input);
    restore::<txn2pc::Participant>(input);
    restore::<datastore::Store>(input);
});

fn read_file(file: &[u8]) {
    let disk = Arc::new(SimDisk::new());
    wal::directory::write_atomically(&*disk, &file_name(INDEX), file).unwrap();
    _ = wal::directory::check_versions(&*disk);
    let store = SnapshotStore::new(disk);
    let newest = store.newest(Restored::<Kv>::read);
    let streamed =
        store.open(INDEX).and_then(|mut payload| io::copy(&mut payload, &mut io::sink()));
    if newest.is_ok_and(|newest| newest.snapshot.is_some()) {
        streamed.expect("an intact file can also be read as a stream");
    }
}

fn restore<M: StateMachine>(input: &Bytes) {
    if let Some(machine) = paxosrsm::state_machine::restore::<M>(input) {
        fuzz::snapshot_round_trip(&machine);
    }
}

fn init() {
    let mut kv = Kv::new(kvpaxos::Store::default());
    kv.apply(Command::Register { nonce: 0 });
    // The golden snapshot of a service lacks the session table that precedes it.
    let all = kv.snapshot();
    let service = paxosrsm::Service::snapshot(kv.service());
    let sessions = all.into_bytes().strip_suffix(&*service.into_bytes()).unwrap().to_vec();

    let services = ["kvpaxos", "shardmaster", "cluster"].map(|layer| golden(layer, "snapshot"));
    let mut seeds: Vec<_> =
        services.concat().iter().map(|service| [&*sessions, service].concat()).collect();
    seeds.extend(golden("lockmgr", "snapshot"));
    seeds.extend(["shardkv", "txn2pc", "datastore"].map(|layer| golden(layer, " owner")).concat());
    let file = paxosrsm::snapshot::to_file(paxos::Slot(0), Restored::initial(kv).to_payload());
    seeds.push(file[..file.len() - TRAILER_BYTES].to_vec());
    fuzz::seed("snapshot", seeds);
}
