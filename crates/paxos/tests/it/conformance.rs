//! Tests of the suite of `Storage`: our storages pass, and deliberately buggy ones fail.

use std::{io, sync::Arc};

use paxos::{
    FileStorage, MemoryStorage, NodeId, Storage, StoredRecord,
    conformance::{SimDisk, check_storage},
};
use protocol::record;
use wal::{
    Disk, NodeStorage,
    directory::{read_file, write_atomically},
};

#[test]
fn file_storage_conforms() {
    let node = NodeId(1);
    let config = wal::Config::small();
    check_storage(|disk: &SimDisk| {
        if disk.list()?.is_empty() {
            wal::init(disk, wal::random_disk_id(), node, &config).map_err(io::Error::other)?;
        }
        let storage = NodeStorage::open_on(Arc::new(disk.clone()), node, config);
        storage.map(FileStorage::from).map_err(io::Error::other)
    });
}

/// A violation of the `Storage` contract.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    None,
    NeverSyncs,
    SavesWithNextWrite,
    DeletesBeforeItWrites,
    NumbersFromOne,
    DeletesTooMuch,
    FallsBackToOlderFile,
}

/// A `MemoryStorage` that is saved to a file after each write, with one bug.
struct SavedStorage {
    memory: MemoryStorage,
    disk: SimDisk,
    bug: Bug,
}

impl SavedStorage {
    fn save(&mut self, name: &str, first_needed: u64) -> io::Result<()> {
        let records = self.memory.load()?.into_iter().filter(|r| r.number >= first_needed);
        let mut bytes = Vec::new();
        record::encode(&records.map(|r| (r.number, r.data)).collect::<Vec<_>>(), &mut bytes);
        if self.bug == Bug::NeverSyncs {
            let _ = self.disk.remove(name);
            return self.disk.create(name)?.write_at(0, &bytes);
        }
        write_atomically(&self.disk, name, &bytes)
    }
}

impl Storage for SavedStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        let read = read_file(&self.disk, "log").or_else(|_| read_file(&self.disk, "older"));
        self.disk.sync_dir()?;
        let saved: Vec<(u64, _)> = record::decode(&read.unwrap_or_default()).unwrap_or_default();
        for (position, (number, data)) in (1..).zip(saved) {
            let number = if self.bug == Bug::NumbersFromOne { position } else { number };
            self.memory.write(&[StoredRecord { number, data }], 1)?;
        }
        self.memory.load()
    }

    fn write(&mut self, records: &[StoredRecord], mut first_needed: u64) -> io::Result<()> {
        match self.bug {
            Bug::SavesWithNextWrite => {
                return self.save("log", 1).and_then(|()| self.memory.write(records, first_needed));
            }
            Bug::DeletesBeforeItWrites => self.save("log", first_needed)?,
            Bug::FallsBackToOlderFile => self.save("older", 1)?,
            Bug::DeletesTooMuch if records.len() > 1 => first_needed += 1,
            _ => {}
        }
        self.memory.write(records, first_needed)?;
        self.save("log", 1)
    }
}

fn check_with(bug: Bug) {
    let memory = MemoryStorage::default;
    check_storage(|disk: &SimDisk| Ok(SavedStorage { memory: memory(), disk: disk.clone(), bug }));
}

#[test]
fn memory_storage_conforms_if_it_is_saved() {
    check_with(Bug::None);
}

#[test]
fn suite_detects_every_storage_bug() {
    let bugs = [
        (Bug::NeverSyncs, "Durable"),
        (Bug::SavesWithNextWrite, "Durable"),
        (Bug::DeletesBeforeItWrites, "Durable"),
        (Bug::NumbersFromOne, "Identity"),
        (Bug::DeletesTooMuch, "Truncation"),
        (Bug::FallsBackToOlderFile, "Lost log"),
    ];
    for (bug, expected) in bugs {
        let message = simulator::panic_message(&format!("{bug:?}"), || check_with(bug));
        assert!(message.starts_with(expected), "{bug:?}: {message}");
    }
}
