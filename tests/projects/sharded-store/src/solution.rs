//! A sharded store, as one would write it on a blackboard.
//!
//! **The rule:** a group stops serving a shard, by a command in its log, before the next owner gets the shard.
//! So at most one group serves a shard, and the copy that travels is final.
//!
//! Each group adopts the configurations one by one. A move then takes three more steps:
//!
//! ```text
//! old owner:  Serving ──Adopt──▶ Outgoing ─────────────────────────Drop──▶ (no copy)
//!                                    └── sends ──┐      ┌── Done ───┘
//! new owner:  (no copy) ──Adopt──▶ Incoming ───Install──▶ Serving
//! ```
//!
//! A group adopts the next configuration only when none of its shards is moving. So the number of its
//! configuration tells a command of the present move from a late one.
//!
//! All progress is in the logs. The leader's `Migrator` only looks at the state and proposes the next step,
//! so it may crash at any time, and two of them may run at once.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, bail};
use futures_util::future::join_all;
use paxosrsm::{Local, Service};
use project::{
    Client, Host, NodeId, Operation,
    sharded_store::{Design, GROUPS, group_of, members, shard_of, shardmaster_client},
};
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};
use tokio::time::sleep;

/// The pause between two steps of a migrator, and between two attempts of a client.
const PAUSE: Duration = Duration::from_millis(100);
/// The time for which a caller waits for a group. The group may have left, and may never answer.
const GROUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The design.
pub struct Solution;

impl Design for Solution {
    type Client = StoreClient;

    async fn run_server(host: Host) -> Result<()> {
        let gid = group_of(host.id());
        let initial = Group { gid, config: ConfigNum(0), shards: BTreeMap::new() };
        let mut server = host.group(&members(gid))?.start(initial).await?;

        let local = server.local();
        let migrate = || Migrator::new(&host, local.clone()).run();
        tokio::select! {
            result = server.wait() => Ok(result?),
            () = local.while_leader(migrate) => bail!("the replica has stopped"),
        }
    }
}

/// The replicated state of a group.
#[derive(Clone, Serialize, Deserialize)]
struct Group {
    gid: Gid,
    /// The latest configuration that the group has adopted.
    config: ConfigNum,
    shards: BTreeMap<ShardId, Phase>,
}

/// What a group has of a shard.
#[derive(Clone, Serialize, Deserialize)]
enum Phase {
    /// The group owns the shard, and waits for the old owner to send it.
    Incoming,
    Serving(Shard),
    /// The group keeps this final copy until the new owner has installed it.
    Outgoing {
        to: Gid,
        shard: Shard,
    },
}

/// All that moves together.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shard {
    values: BTreeMap<String, String>,
    /// The sequence number of each client's last write to this shard. The sessions of `paxosrsm` cannot do
    /// this job: they stay with a group, while a retry may go to the shard's next owner.
    last_seq: BTreeMap<NodeId, u64>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Write(Write),
    Adopt(ShardMap),
    /// Comes from the old owner.
    Install(Move, Shard),
    Drop(Move),
}

/// A put or an append of a client.
#[derive(Serialize, Deserialize)]
struct Write {
    client: NodeId,
    /// Counts the client's operations from 1. All attempts at one operation have the same number.
    seq: u64,
    operation: Operation,
}

/// Names a move. The shard alone would not do, because it may move again.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Move {
    id: ShardId,
    config: ConfigNum,
}

#[derive(Serialize, Deserialize)]
enum Query {
    Get(String),
    Progress,
}

#[derive(Clone, Serialize, Deserialize)]
enum Reply {
    /// The command has taken effect, now or earlier.
    Done,
    /// The group does not serve the shard, or is not ready for the command.
    Refused,
    Value(Option<String>),
    Progress(Progress),
}

/// What a migrator must know of its group.
#[derive(Clone, Serialize, Deserialize)]
struct Progress {
    config: ConfigNum,
    /// The shards that are incoming or outgoing.
    moving: BTreeMap<ShardId, Phase>,
}

impl Service for Group {
    type Command = Command;
    type Response = Reply;
    type Query = Query;
    type QueryResult = Reply;

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Write(write) => self.write(write),
            Command::Adopt(map) => self.adopt(&map),
            Command::Install(of, shard) => self.install(of, shard),
            Command::Drop(of) => self.drop_copy(of),
        }
    }

    fn query(&self, query: Query) -> Reply {
        match query {
            Query::Get(key) => self.get(&key),
            Query::Progress => {
                let moving = self.moving().map(|(id, phase)| (*id, phase.clone())).collect();
                Reply::Progress(Progress { config: self.config, moving })
            }
        }
    }

    /// Each command recognizes its own copies, so none needs a session.
    fn is_idempotent(_: &Command) -> bool {
        true
    }
}

impl Group {
    fn get(&self, key: &str) -> Reply {
        // An outgoing copy must not be read either: the new owner may have newer values already.
        match self.shards.get(&shard_of(key)) {
            Some(Phase::Serving(shard)) => Reply::Value(shard.values.get(key).cloned()),
            _ => Reply::Refused,
        }
    }

    fn write(&mut self, write: Write) -> Reply {
        // Only here is it known whether the write comes before or after an `Adopt` in the log.
        let shard = match self.shards.get_mut(&shard_of(write.operation.key())) {
            Some(Phase::Serving(shard)) => shard,
            _ => return Reply::Refused,
        };

        // A client begins an operation only after its previous one is done. So a lower number is a late copy.
        let last_seq = shard.last_seq.entry(write.client).or_default();
        if write.seq <= *last_seq {
            return Reply::Done;
        }
        *last_seq = write.seq;

        match write.operation {
            Operation::Put { key, value } => *shard.values.entry(key).or_default() = value,
            Operation::Append { key, value } => {
                shard.values.entry(key).or_default().push_str(&value);
            }
            Operation::Get { .. } => return Reply::Refused,
        }
        Reply::Done
    }

    fn adopt(&mut self, map: &ShardMap) -> Reply {
        // A group that skipped a configuration would miss a shard that another group sends it there.
        if map.num != self.config.next() || self.moving().next().is_some() {
            return Reply::Refused;
        }
        self.config = map.num;

        for (id, assignment) in map.shards() {
            let is_mine = assignment.gid == self.gid;
            let phase = match self.shards.remove(&id) {
                Some(Phase::Serving(shard)) if !is_mine => {
                    Phase::Outgoing { to: assignment.gid, shard }
                }
                Some(phase) => phase,
                None if !is_mine => continue,
                None if assignment.previous_owner == Gid::NONE => Phase::Serving(Shard::default()),
                None => Phase::Incoming,
            };
            self.shards.insert(id, phase);
        }
        Reply::Done
    }

    fn install(&mut self, of: Move, shard: Shard) -> Reply {
        if of.config > self.config {
            return Reply::Refused;
        }

        // Any other copy is a repetition, and would undo the writes since the first one. Its sender still
        // needs the answer.
        let is_awaited = matches!(self.shards.get(&of.id), Some(Phase::Incoming));
        if of.config == self.config && is_awaited {
            tracing::debug!("installs {}, in {}", of.id, of.config);
            self.shards.insert(of.id, Phase::Serving(shard));
        }
        Reply::Done
    }

    fn drop_copy(&mut self, of: Move) -> Reply {
        // In a later configuration, the shard may have come back.
        if of.config == self.config {
            self.shards.remove(&of.id);
        }
        Reply::Done
    }

    fn moving(&self) -> impl Iterator<Item = (&ShardId, &Phase)> {
        self.shards.iter().filter(|(_, phase)| !matches!(phase, Phase::Serving(_)))
    }
}

/// A client of each group.
type Groups = BTreeMap<Gid, paxosrsm::Client<Group>>;

fn connect(host: &Host) -> Groups {
    let mut groups = Groups::new();
    for gid in GROUPS {
        let mut client = host.group_client(&members(gid));
        client.timeout = GROUP_TIMEOUT;
        groups.insert(gid, client);
    }
    groups
}

/// The task of a leader that takes its group through the configurations.
struct Migrator {
    gid: Gid,
    local: Local<Group>,
    groups: Groups,
    shardmaster: shardmaster::Client,
}

impl Migrator {
    fn new(host: &Host, local: Local<Group>) -> Self {
        let gid = group_of(host.id());
        Self { gid, local, groups: connect(host), shardmaster: shardmaster_client(host) }
    }

    async fn run(mut self) {
        loop {
            // An old state does no harm, because a group ignores a step that it has already taken.
            if let Ok(Reply::Progress(progress)) = self.local.query_stale(Query::Progress).await {
                self.step(progress).await;
            }
            sleep(PAUSE).await;
        }
    }

    /// Tries the next step once. If it fails, the state stays as it is, and calls for the same step again.
    async fn step(&mut self, Progress { config, moving }: Progress) {
        if moving.is_empty() {
            return self.adopt_after(config).await;
        }

        // The shards travel side by side, so that a group that is down holds up only its own.
        let mut handovers = Vec::new();
        for (id, phase) in moving {
            if let Phase::Outgoing { to, shard } = phase {
                handovers.push(self.hand_over(Move { id, config }, to, shard));
            }
        }
        join_all(handovers).await;
    }

    async fn adopt_after(&mut self, config: ConfigNum) {
        let Ok(map) = self.shardmaster.map(Some(config.next())).await else { return };
        let num = map.num;
        if num > config && self.submit(self.gid, Command::Adopt(map)).await {
            tracing::info!("{} has adopted {num}", self.gid);
        }
    }

    async fn hand_over(&self, of: Move, to: Gid, shard: Shard) {
        // Until the new owner's log has the shard, this group's copy is the only one.
        if self.submit(to, Command::Install(of, shard)).await {
            tracing::info!("{} has handed {} over to {to}, in {}", self.gid, of.id, of.config);
            self.submit(self.gid, Command::Drop(of)).await;
        }
    }

    /// Returns whether the command is known to have taken effect in the group `gid`.
    async fn submit(&self, gid: Gid, command: Command) -> bool {
        matches!(self.groups[&gid].submit(command).await, Ok(Reply::Done))
    }
}

/// The client, which repeats an operation until the owner of its shard has answered.
pub struct StoreClient {
    id: NodeId,
    seq: u64,
    /// The latest configuration that the client has fetched.
    map: ShardMap,
    groups: Groups,
    shardmaster: shardmaster::Client,
}

impl Client<Operation> for StoreClient {
    fn new(host: Host) -> Self {
        Self {
            id: host.id(),
            seq: 0,
            map: ShardMap::default(),
            groups: connect(&host),
            shardmaster: shardmaster_client(&host),
        }
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.seq += 1;
        loop {
            let owner = self.map.owner(shard_of(operation.key()));
            if owner != Gid::NONE {
                match self.ask(owner, operation.clone()).await {
                    Ok(Reply::Done) => return None,
                    Ok(Reply::Value(value)) => return value,
                    Ok(_) => tracing::debug!("{owner} refuses `{operation}`"),
                    Err(_) => tracing::debug!("{owner} does not answer `{operation}`"),
                }
                sleep(PAUSE).await;
            }

            // Silence too may mean that the shard has moved: its old owner may be gone.
            if let Ok(map) = self.shardmaster.map(None).await {
                self.map = map;
            }
        }
    }
}

impl StoreClient {
    async fn ask(&self, gid: Gid, operation: Operation) -> Result<Reply, paxosrsm::Error> {
        let group = &self.groups[&gid];
        if let Operation::Get { key } = operation {
            return group.query(Query::Get(key)).await;
        }
        group.submit(Command::Write(Write { client: self.id, seq: self.seq, operation })).await
    }
}
