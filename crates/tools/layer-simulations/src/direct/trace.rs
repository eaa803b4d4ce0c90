//! Words for the commands and states of groups, in the events of random tests and model checks.
//!
//! The [`Harness`](super::Harness) prints nothing itself, because it does not see the commands that a
//! test applies to a group.

use shardkv::layer::Fate;
use shardkv::{Command, MigratorCommand, layer::Phase};

use crate::GroupMachine;

/// Describes a command without its values.
pub fn describe_command(command: &Command) -> String {
    match command {
        Command::Close(request) => format!("close requests of client {}", request.client),
        Command::Write(write) => {
            let verb = if let kvpaxos::Command::Delete(_) = write.op { "delete" } else { "write" };
            let key = write.key().cloned().unwrap_or_default();
            let client = write.id.client.number;
            let seq = write.id.seq.0;
            format!("request {seq} of client {client}, a {verb} of key {}", key.escape_ascii())
        }
        Command::Migrator(MigratorCommand::Reconfigure(map)) => map.num.to_string(),
        Command::Migrator(MigratorCommand::Install { shard, config, from, chunk }) => {
            format!("Install of {shard} under {config}, from {from:?} to {:?}", chunk.next)
        }
        Command::Migrator(
            MigratorCommand::Freeze { shard, config }
            | MigratorCommand::FreezeWithin { shard, config, .. },
        ) => {
            format!("Freeze of {shard} under {config}")
        }
        Command::Migrator(other) => format!("{other:?}"),
    }
}

/// Describes a group's configuration, and the phase of each copy that it has not dropped.
pub fn describe_group(machine: &impl GroupMachine) -> String {
    let group = machine.group();
    let owned = group.owned().map(|(shard, owned)| match &owned.phase {
        Phase::Serving => format!(", serves {shard}"),
        Phase::Outgoing { to, .. } => format!(", serves {shard} while {to} copies it"),
        Phase::Incoming { .. } => format!(", waits for {shard}"),
    });
    let frozen = group.former().filter(|former| former.copy.fate() != Fate::Dropped);
    let frozen =
        frozen.map(|former| format!(", has frozen {} under {}", former.shard, former.config));
    format!("{} is at {}{}", group.gid(), group.map().num, owned.chain(frozen).collect::<String>())
}
