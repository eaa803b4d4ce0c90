//! Describes the sharded store and its transactions. `T4.1` is request 1 of the client with id 4.

use bytes::Bytes;
use paxos::Slot;
use paxosrsm::{ClientRequest, Codec, sessions};
use protocol::{Gid, NodeId};
use shardkv::{
    Command, Group, MigratorCommand, MiniTransaction, Op, OpResult, ParticipantCommand, Phase,
    Query, QueryResult, RequestOutcome, Response, Shard, ShardId, TransferCursor, TxnStatus, Vote,
};
use shardmaster::{Change, ShardMaster};
use sim::observation::{ClientView, Effect, Label, Step, Tone};
use txn2pc::Outcome;

use super::{
    ShardedStore,
    node::{Machine, gid_of},
};
use crate::simulation::present::{
    OPERATOR, client_name, client_views, entries,
    groups::{Node, Service},
    operation_text, other, rules, text, value_text,
};
use crate::simulation::sim_cluster::SimStore;

impl ShardedStore {
    /// Returns the indexes of the clients that do not run on a node. They are named in this order.
    fn external_clients(&self) -> impl Iterator<Item = usize> {
        (0..self.clients.len()).filter(|client| self.clients[*client].node.is_none())
    }

    /// Describes the latest scripted transaction of `client`.
    fn txn_activity(&self, client: usize) -> Option<(String, bool)> {
        let txns = &self.scripted_txns;
        let (id, (_, body, handle)) = txns.begun.iter().rfind(|(_, begun)| begun.0 == client)?;
        let result = match txns.outcomes.get(id) {
            None => "",
            Some(Outcome::Committed(_)) => ": committed",
            Some(Outcome::Aborted(_)) => ": aborted",
            Some(_) => ": outcome unknown",
        };
        Some((format!("T{} {}{result}", handle.id, body_text(body)), result.is_empty()))
    }
}

impl Service for ShardedStore {
    type Machine = Machine;

    fn group(node: NodeId) -> String {
        if gid_of(node) == Gid::NONE { "shardmaster".into() } else { gid_of(node).to_string() }
    }

    fn sender(&self, request_id: u64, request: &ClientRequest) -> Option<String> {
        let has_sent = |client: usize| self.clients[client].sent.binary_search(&request_id).is_ok();
        let client = || self.external_clients().position(has_sent).map(client_name);
        let operator = || change_of(&request.bytes).map(|_| OPERATOR.to_owned());
        self.pending
            .senders
            .get(&request_id)
            .map(NodeId::to_string)
            .or_else(client)
            .or_else(operator)
    }

    fn clients(&self) -> Vec<ClientView> {
        let streams = client_views(self.workload(), operation_text);
        let views = self.external_clients().enumerate().map(|(number, client)| {
            let stream = self.stream_clients.iter().position(|owner| *owner == client);
            let stream = stream.map(|stream| streams[stream].clone()).unwrap_or_default();
            let (activity, is_busy) = match self.txn_activity(client) {
                Some(txn) if stream.activity.is_empty() || txn.1 => txn,
                _ => (stream.activity, stream.is_busy),
            };
            let is_down = self.clients[client].is_dead;
            ClientView { name: client_name(number), activity, is_busy, is_down }
        });
        views.collect()
    }

    fn state(machine: &Machine) -> Vec<String> {
        match machine.master() {
            Some(master) => master_state(master),
            None => machine.group().map(group_state).unwrap_or_default(),
        }
    }

    fn command(node: NodeId, bytes: &Bytes) -> Option<Label> {
        if gid_of(node) == Gid::NONE {
            return master_command(bytes);
        }
        let command = Command::decode(bytes)?;
        let label = |text: String, rule| Label::new(Tone::Request, text).rule(rule);
        let label = match &command {
            Command::Exec { body, .. } => label(body_text(body), rules::OWNER),
            Command::Participant(ParticipantCommand::Prepare { id, .. }) => {
                label(format!("Prepare T{id}"), rules::TXN_VOTE)
            }
            Command::Participant(ParticipantCommand::Decide { decisions, .. }) => {
                let verb = if decisions.first()?.commit { "Commit" } else { "Abort" };
                label(format!("{verb} T{}", decisions[0].id), rules::DECIDE)
            }
            Command::Participant(ParticipantCommand::Fence { id, .. }) => {
                label(format!("Fence T{id}"), rules::FENCE)
            }
            Command::Migrator(MigratorCommand::Reconfigure(map)) => {
                label(map.num.to_string(), rules::ADOPT_CONFIG)
            }
            Command::Migrator(MigratorCommand::Freeze { shard, .. }) => {
                label(format!("Freeze {shard}"), rules::FREEZE)
            }
            Command::Migrator(MigratorCommand::Install { shard, .. }) => {
                label(format!("Install {shard}"), rules::COPY)
            }
            Command::Migrator(MigratorCommand::Drop { shard, .. }) => {
                label(format!("Drop {shard}"), rules::DROP)
            }
            Command::Migrator(command) => other(&format!("{command:?}")),
            command => other(&format!("{command:?}")),
        };
        Some(label.details(format!("{command:?}")))
    }

    fn query(node: NodeId, bytes: &Bytes) -> Option<Label> {
        if gid_of(node) == Gid::NONE {
            let details = format!("{:?}", shardmaster::Query::decode(bytes)?);
            return Some(other(&details).details(details));
        }
        let query = Query::decode(bytes)?;
        let label = |text: String, rule| Label::new(Tone::Request, text).rule(rule);
        let label = match &query {
            Query::Read(keys) => label(format!("get {}", text(keys.first()?)), rules::OWNER),
            Query::TxnStatus(id, _) => label(format!("Status of T{id}"), rules::RESOLVE),
            Query::Chunk { shard, .. } => label(format!("Copy {shard}"), rules::COPY),
            _ => other(&format!("{query:?}")),
        };
        Some(label.details(format!("{query:?}")))
    }

    fn result(node: NodeId, request: &ClientRequest, result: &Bytes) -> Option<Label> {
        Some(match (gid_of(node), request.is_command) {
            (Gid::NONE, true) => match sessions::Response::decode(result)? {
                sessions::Response::Done(shardmaster::Response::Changed(num)) => {
                    Label::new(Tone::Yes, num.to_string())
                }
                sessions::Response::Done(shardmaster::Response::Refused(refusal)) => {
                    Label::new(Tone::No, "refused").details(refusal.to_string())
                }
                _ => Label::new(Tone::Yes, "ok"),
            },
            (Gid::NONE, false) => Label::new(Tone::Yes, "a result"),
            (_, true) => {
                let response = Response::decode(result)?;
                response_label(&response).details(format!("{response:?}"))
            }
            (_, false) => {
                let result = QueryResult::decode(result)?;
                result_label(&result).details(format!("{result:?}"))
            }
        })
    }

    fn applied(&self, step: &Step<'_, Node<Self>>, _: Slot, bytes: &Bytes) -> Option<Effect> {
        let group = step.core.machine()?.group()?;
        let serves = |shard| group.owned().any(|(id, it)| id == shard && it.phase.is_serving());
        let label = Self::command(step.node, bytes)?;
        let has_changed = step.before.state != step.after.state;
        let clause = match Command::decode(bytes)? {
            Command::Migrator(MigratorCommand::Reconfigure(map)) => format!("adopts {}", map.num),
            Command::Migrator(MigratorCommand::Freeze { shard, .. }) if !serves(shard) => {
                format!("stops serving {shard}")
            }
            Command::Migrator(MigratorCommand::Install { shard, .. }) => match serves(shard) {
                true => format!("serves {shard} from now on"),
                false => format!("installs a part of {shard}"),
            },
            Command::Migrator(MigratorCommand::Drop { shard, .. }) => {
                format!("drops its copy of {shard}")
            }
            Command::Participant(ParticipantCommand::Prepare { id, body, .. })
                if has_changed && group.prepared().contains(&id) =>
            {
                let keys = Vec::from_iter(body.keys().map(|key| text(key)));
                format!("locks {} for T{id}", keys.join(", "))
            }
            Command::Exec { body, .. }
                if !body.keys().all(|key| serves(group.map().shard_of(key))) =>
            {
                format!("lacks the shard for “{}”", label.text)
            }
            Command::Participant(ParticipantCommand::Decide { decisions, .. })
                if !decisions.iter().any(|decision| serves(decision.shard)) =>
            {
                format!("lacks the shard for “{}”", label.text)
            }
            _ => return None,
        };
        Some(Effect::new(clause, label.rule))
    }

    fn received(step: &Step<'_, Node<Self>>, bytes: &Bytes) -> Option<Effect> {
        let group = step.core.machine()?.group().filter(|_| step.after.is_leader)?;
        let (Command::Exec { id, body, .. }
        | Command::Participant(ParticipantCommand::Prepare { id, body, .. })) =
            Command::decode(bytes)?
        else {
            return None;
        };
        let holder = body.keys().find_map(|key| {
            let mut intents = group.shard_for_key(key)?.intents();
            intents.find(|(other, it)| **other != id && it.writes.iter().any(|(k, _)| k == key))
        });
        let clause = format!("queues it behind the lock of T{}", holder?.0);
        step.saved.is_empty().then(|| Effect::new(clause, rules::QUEUE))
    }
}

fn change_of(bytes: &Bytes) -> Option<Change> {
    match Codec::decode(bytes)? {
        sessions::Command::Execute { command: shardmaster::Command::Change(change), .. } => {
            Some(change)
        }
        _ => None,
    }
}

fn master_command(bytes: &Bytes) -> Option<Label> {
    let command = sessions::Command::<shardmaster::Command>::decode(bytes)?;
    let label = match (change_of(bytes), &command) {
        (Some(Change::Move(shard, gid)), _) => {
            Label::new(Tone::Request, format!("Move {shard} to {gid}"))
        }
        (Some(change), _) => Label::new(Tone::Request, other(&format!("{change:?}")).text),
        (_, sessions::Command::Idempotent(command)) => other(&format!("{command:?}")),
        _ => other("Register"),
    };
    Some(label.rule(rules::ASSIGN).details(format!("{command:?}")))
}

fn body_text(body: &MiniTransaction) -> String {
    let ops = body.ops.iter().map(|(key, op)| match op {
        Op::Put(value) if body.ops.len() > 1 => format!("{}={}", text(key), text(value)),
        Op::Put(value) => format!("put {} {}", text(key), text(value)),
        Op::Append(value) => format!("append {} {}", text(key), text(value)),
        op => format!("{} {}", other(&format!("{op:?}")).text.to_lowercase(), text(key)),
    });
    Vec::from_iter(ops).join(" ")
}

fn status_label(status: TxnStatus) -> Label {
    let tone =
        if let TxnStatus::Prepared | TxnStatus::Committed = status { Tone::Yes } else { Tone::No };
    match status {
        TxnStatus::WrongGroup => wrong_group(),
        TxnStatus::Absent => Label::new(tone, "no vote yet"),
        _ => Label::new(tone, format!("{status:?}").to_lowercase()),
    }
}

fn wrong_group() -> Label {
    Label::new(Tone::No, "wrong group").rule(rules::OWNER)
}

fn response_label(response: &Response) -> Label {
    match response {
        Response::Outcome(RequestOutcome::Committed(results)) => match results.first() {
            Some(OpResult::Read(read)) => Label::new(Tone::Yes, value_text(read.value.as_ref())),
            _ => Label::new(Tone::Yes, "ok"),
        },
        Response::Outcome(RequestOutcome::Aborted(_)) => Label::new(Tone::No, "aborted"),
        Response::WrongGroup(_) => wrong_group(),
        Response::Votes(votes) => {
            match votes.iter().find(|(_, vote)| !matches!(vote, Vote::Yes(_) | Vote::Committed(_)))
            {
                None => Label::new(Tone::Yes, "vote yes"),
                Some((_, Vote::WrongGroup)) => wrong_group(),
                Some(_) => Label::new(Tone::No, "vote no"),
            }
        }
        Response::TxnStatus(statuses) if !statuses.is_empty() => status_label(statuses[0]),
        Response::Ok => Label::new(Tone::Yes, "ok"),
        Response::ConfigNotReached => Label::new(Tone::No, "not yet").rule(rules::ADOPT_CONFIG),
        _ => Label::new(Tone::No, other(&format!("{response:?}")).text),
    }
}

fn result_label(result: &QueryResult) -> Label {
    match result {
        QueryResult::Read(reads) if !reads.is_empty() => {
            Label::new(Tone::Yes, value_text(reads[0].value.as_ref()))
        }
        QueryResult::WrongGroup(_) => wrong_group(),
        QueryResult::TxnStatus(status) => status_label(*status),
        QueryResult::Chunk(chunk) if chunk.next == TransferCursor::End => {
            Label::new(Tone::Yes, "the last chunk")
        }
        QueryResult::Chunk(_) => Label::new(Tone::Yes, "a chunk"),
        QueryResult::ConfigNotReached => Label::new(Tone::No, "not yet").rule(rules::ADOPT_CONFIG),
        _ => Label::new(Tone::No, other(&format!("{result:?}")).text),
    }
}

fn master_state(master: &ShardMaster) -> Vec<String> {
    let map = master.latest();
    let owners = map.groups.keys().map(|gid| {
        let shards = Vec::from_iter(map.shards_of(*gid).map(|shard| shard.0.to_string()));
        format!("{gid}: shards {}", shards.join(", "))
    });
    [map.num.to_string()].into_iter().chain(owners).collect()
}

fn group_state(group: &Group) -> Vec<String> {
    let line = |id: ShardId, phase: &str, shard: &Shard| {
        let pairs = shard.table().iter_from(&[]);
        let mut items = entries(pairs.map(|(key, entry)| (key.clone(), entry.value.clone())));
        items.extend(shard.intents().map(|(txn, _)| format!("locked by T{txn}")));
        format!("{id}{phase}: {}", if items.is_empty() { "empty".into() } else { items.join(", ") })
    };
    let owned = group.owned().map(|(id, owned)| match owned.phase {
        Phase::Serving => line(id, "", &owned.shard),
        Phase::Outgoing { .. } => line(id, " (outgoing)", &owned.shard),
        Phase::Incoming { .. } => line(id, " (incoming)", &owned.shard),
    });
    let frozen = group.retired().filter(|(.., retired)| !retired.is_dropped);
    let frozen = frozen.map(|(id, _, retired)| line(id, " (frozen)", &retired.shard));
    [group.map().num.to_string()].into_iter().chain(owned).chain(frozen).collect()
}
