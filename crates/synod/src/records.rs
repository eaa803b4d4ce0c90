//! Formats the log records of each service for `synod wal dump`.

use std::fmt::Debug;

use paxos::{Record, Value, batch};
use paxosrsm::{Coded, sessions::Command};
use protocol::record::decode;

/// Decodes a record of the named service and formats it; `None` if it is not such a record.
pub(crate) fn describe(service: &str, bytes: &[u8]) -> Option<String> {
    match service {
        "view service" => Some(format!("{:?}", decode::<viewservice::Record>(bytes).ok()?)),
        "primary/backup server" => Some(format!("{:?}", decode::<pbservice::Record>(bytes).ok()?)),
        "map" => of_replica::<Command<kvpaxos::Command>>(bytes),
        "shardmaster" => of_replica::<Command<shardmaster::Command>>(bytes),
        "part of a sharded map" => of_replica::<shardkv::Command>(bytes),
        "lock service" => of_replica::<lockmgr::message::Entry>(bytes),
        _ => None,
    }
}

/// Formats a Paxos record, with its value decoded as a batch of commands `C`.
fn of_replica<C: Coded + Debug>(bytes: &[u8]) -> Option<String> {
    let (fields, value) = match decode(bytes).ok()? {
        Record::Accepted { ballot, slot, settled, value: Value::Data(value) } => {
            (format!("Accepted {{ ballot: {ballot:?}, slot: {slot:?}, settled: {settled:?}"), value)
        }
        Record::Learned { slot, value: Value::Data(value) } => {
            (format!("Learned {{ slot: {slot:?}"), value)
        }
        record => return Some(format!("{record:?}")),
    };
    let commands: Vec<C> = batch::unpack(&value)?.iter().map(C::decode).collect::<Option<_>>()?;
    Some(format!("{fields}, value: {commands:?} }}"))
}
