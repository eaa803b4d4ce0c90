//! Formats the log records of each service for `synod wal dump`.

use std::fmt::Debug;

use paxos::{Record, Value, batch};
use paxosrsm::{Codec, sessions::Command};
use protocol::record::decode;

/// Decodes a record of the named service and formats it; `None` if it is not such a record.
pub(crate) fn format_record(service: &str, bytes: &[u8]) -> Option<String> {
    match service {
        "view service" => Some(format!("{:?}", decode::<viewservice::Record>(bytes).ok()?)),
        "primary/backup server" => Some(format!("{:?}", decode::<pbservice::Record>(bytes).ok()?)),
        "map" => format_paxos_record::<Command<kvpaxos::Command>>(bytes),
        "shardmaster" => format_paxos_record::<Command<shardmaster::Command>>(bytes),
        "part of a sharded map" => format_paxos_record::<shardkv::Command>(bytes),
        "lock service" => format_paxos_record::<lockmgr::message::Entry>(bytes),
        _ => None,
    }
}

/// Formats a Paxos record, with its value decoded as a batch of commands `C`.
fn format_paxos_record<C: Codec + Debug>(bytes: &[u8]) -> Option<String> {
    let (fields, value) = match decode(bytes).ok()? {
        Record::Accepted { ballot, slot, committed, value: Value::Data(value) } => (
            format!("Accepted {{ ballot: {ballot:?}, slot: {slot:?}, settled: {committed:?}"),
            value,
        ),
        Record::Learned { slot, value: Value::Data(value) } => {
            (format!("Learned {{ slot: {slot:?}"), value)
        }
        record => return Some(format!("{record:?}")),
    };
    let commands: Vec<C> = batch::unpack(&value)?.iter().map(C::decode).collect::<Option<_>>()?;
    Some(format!("{fields}, value: {commands:?} }}"))
}
