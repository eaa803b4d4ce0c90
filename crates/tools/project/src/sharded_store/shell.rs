//! The operator's commands in the shell of a sharded store.

use std::{collections::BTreeMap, time::Duration};

use protocol::Gid;
use shardmaster::{Change, ShardId, ShardMap};

use super::{Design, GROUPS, members, shardmaster_client};
use crate::{
    Host, Operation, key_value,
    machine::name,
    processes::{Command, Commands},
};

const HELP: &str = "\
get KEY            reads a value; the key `5a` is in shard 5
put KEY VALUE      sets a value
append KEY VALUE   adds to a value
map                shows the latest configuration of the shardmaster, which is server 10
join GROUP...      lets groups join: 1, 2 or 3
leave GROUP        lets a group leave
move SHARD GROUP   assigns a shard, 0 to 7, to a group";

pub(super) fn commands<D: Design>() -> Commands<Operation> {
    Commands { help: HELP, at_start: &["join 1 2 3"], parse: parse::<D>, ..key_value::COMMANDS }
}

fn parse<D: Design>(words: &[&str]) -> Option<Command<Operation>> {
    let command = match *words {
        ["map"] => operate(|host| show_map(host, None)),
        ["join", ref groups @ ..] => {
            let gids = groups.iter().map(|word| parse_group(word)).collect::<Option<_>>()?;
            operate(|host| join::<D>(host, gids))
        }
        ["leave", group] => {
            let leave = Change::Leave { gids: [parse_group(group)?].into(), allow_empty: false };
            operate(|host| show_map(host, Some(leave)))
        }
        ["move", shard, group] => {
            let change = Change::Move(ShardId(shard.parse().ok()?), parse_group(group)?);
            operate(|host| show_map(host, Some(change)))
        }
        _ => Command::Execute(Operation::parse(words)?),
    };
    Some(command)
}

fn parse_group(word: &str) -> Option<Gid> {
    word.parse().ok().map(Gid).filter(|gid| GROUPS.contains(gid))
}

fn operate<F>(task: impl FnOnce(Host) -> F + 'static) -> Command<Operation>
where
    F: Future<Output = String> + Send + 'static,
{
    Command::Operate(Box::new(|host| Box::pin(task(host))))
}

async fn join<D: Design>(host: Host, gids: Vec<Gid>) -> String {
    let mut groups = BTreeMap::new();
    for gid in gids {
        groups.insert(gid, D::describe_group(&host, gid).await);
    }
    show_map(host, Some(Change::Join(groups))).await
}

/// Makes the `change`, if there is one, and describes the latest configuration.
async fn show_map(host: Host, change: Option<Change>) -> String {
    let mut client = shardmaster_client(&host);
    client.timeout = Duration::MAX;

    if let Some(change) = change
        && let Err(error) = client.change(change).await
    {
        return format!("error: {error}");
    }
    match client.map(None).await {
        Ok(map) => describe(&map),
        Err(error) => format!("error: {error}"),
    }
}

fn describe(map: &ShardMap) -> String {
    let mut lines = vec![map.num.to_string()];
    for &gid in map.groups.keys() {
        let servers = members(gid).map(name).join(", ");
        let shards: Vec<u16> = map.shards_of(gid).map(|shard| shard.0).collect();
        lines.push(format!("  {gid} ({servers}) owns the shards {shards:?}"));
    }
    lines.join("\n")
}
