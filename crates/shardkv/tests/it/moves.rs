//! Moves, searched: a shardmaster, groups and their movers, and clients who ask any group. Whatever
//! anybody ever said may arrive at any later time, any number of times, or never; and a mover may be
//! replaced by another that knows nothing after every word. So every crash of a leader, every repeated
//! or late message and every old map is among what happens.
//!
//! All of it is the shipped code. A group stands here for its log: that replicas agree is shown
//! elsewhere.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hash,
    rc::Rc,
};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Coded, RequestNo,
    machine::{fingerprint, write},
};
use protocol::Rng;
use shardkv::{
    Body, Command, Group, Op, Response, TxnId,
    core::Phase,
    mover::{Errand, Heard, Mover},
    session::Told,
};
use shardmaster::{Change, Gid, ShardId};
use sim::{Model, explore};

use crate::stage::{Stage, joining, wake};

/// A request that changes something, and the group whose mover sent it or that a client sent it to.
type Message = Rc<(Gid, Errand)>;

/// What is looked at.
#[derive(Clone, Copy, Debug)]
struct Setting<'a> {
    /// Groups there are. The first has joined and serves everything.
    groups: u32,
    /// Shards.
    shards: u16,
    /// Clients, each with one request at a time.
    clients: u8,
    /// Requests of each.
    requests: u8,
    /// What the administrator does, in this order.
    changes: &'a [Change],
}

#[derive(Clone)]
struct Town<'a> {
    setting: Setting<'a>,
    stage: Stage,
    /// Everything that was ever said.
    said: BTreeMap<u64, Message>,
    /// What the movers send in this state.
    latest: Vec<Message>,
    acknowledged: BTreeSet<u8>,
    changed: usize,
}

impl<'a> Town<'a> {
    fn new(setting: Setting<'a>) -> Self {
        let stage = Stage::new(setting.shards, &[1]);
        let (said, latest, acknowledged) = Default::default();
        let mut town = Self { setting, stage, said, latest, acknowledged, changed: 0 };
        for gid in 1..=setting.groups {
            town.stage.group(gid);
        }
        for client in 0..setting.clients {
            town.ask(client, 1);
        }
        town
    }

    /// A client asks everybody, since its map may be of any age.
    fn ask(&mut self, client: u8, number: u8) {
        let token = b'a' + client * self.setting.requests + number - 1;
        let key = Bytes::from(vec![b'0' + (client + number) % self.setting.shards as u8]);
        let id =
            TxnId { client: ClientId(u64::from(client) + 1), seq: RequestNo(u64::from(number)) };
        let body = Body::one(key, Op::Append(Bytes::from(vec![token])));
        for gid in self.stage.groups.keys().copied().collect::<Vec<_>>() {
            let exec = crate::fixture::exec_command(id, id.seq.0, body.clone());
            self.say(Rc::new((gid, Errand::Tell(exec))));
        }
    }

    fn say(&mut self, message: Message) {
        let (to, bytes) = match &*message {
            (gid, Errand::Tell(it)) | (_, Errand::TellGroup(gid, _, it)) => (*gid, it.to_bytes()),
            (_, report) => (Gid::NONE, format!("{report:?}").into()),
        };
        self.said.insert(fingerprint(to.0.into(), &bytes), message);
    }

    /// Starts a new mover for each group. Its queries are answered, its commands only sent.
    fn run_movers(&mut self) {
        self.latest.clear();
        for gid in (1..=self.setting.groups).map(Gid) {
            wake(&mut Mover::new(gid), |errand| match errand {
                Errand::Tell(_) | Errand::TellGroup(..) | Errand::Report(_) => {
                    self.latest.push(Rc::new((gid, errand)));
                    Heard::Nothing
                }
                query => self.stage.run(gid, query),
            });
        }
        self.latest.clone().into_iter().for_each(|message| self.say(message));
    }

    fn deliver(&mut self, (gid, errand): &(Gid, Errand)) {
        if let Heard::Response(Response::Told(Told::Done(_))) = self.stage.run(*gid, errand.clone())
            && let Errand::Tell(Command::Exec { id, .. }) = errand
        {
            let (client, number) = (id.client.0 as u8 - 1, id.seq.0 as u8);
            let fresh =
                self.acknowledged.insert(b'a' + client * self.setting.requests + number - 1);
            if fresh && number < self.setting.requests {
                self.ask(client, number + 1);
            }
        }
    }

    /// Each shard is served by one group at most and is somewhere; each append is there once.
    fn check(&self) -> Result<(), String> {
        for shard in (0..self.setting.shards).map(ShardId) {
            let serving: Vec<&Group> = self
                .stage
                .groups
                .values()
                .filter(|group| group.held().any(|(it, held)| it == shard && held.phase.serves()))
                .collect();
            if serving.len() > 1 {
                return Err(format!("M1 one owner: {shard} has {}", serving.len()));
            }
            let kept = self
                .stage
                .groups
                .values()
                .any(|group| group.left().any(|(it, _, left)| it == shard && !left.dropped));
            if serving.is_empty() && !kept {
                return Err(format!("M8 nothing lost: {shard} is nowhere"));
            }
            let key = [b'0' + shard.0 as u8];
            let Some(served) = serving.first().and_then(|group| group.serving(&key)) else {
                continue;
            };
            let value = served.get(&key).0.cloned().unwrap_or_default();
            self.each_once(shard, &value)?;
        }
        Ok(())
    }

    fn each_once(&self, shard: ShardId, value: &[u8]) -> Result<(), String> {
        for client in 0..self.setting.clients {
            for number in 1..=self.setting.requests {
                let token = b'a' + client * self.setting.requests + number - 1;
                let there = value.iter().filter(|byte| **byte == token).count();
                let here = (client + number) % self.setting.shards as u8 == shard.0 as u8;
                if there > 1 || there == 0 && here && self.acknowledged.contains(&token) {
                    let (token, value) = (char::from(token), String::from_utf8_lossy(value));
                    return Err(format!("M7 once: {token:?} is {there} times in {value:?}"));
                }
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        let all = usize::from(self.setting.clients * self.setting.requests);
        let newest = self.stage.master.newest();
        let settled = |group: &Group| {
            let there = newest.groups.contains_key(&group.gid());
            group.left().next().is_none()
                && (!there || group.map().num == newest.num)
                && group.held().count() == newest.shards_of(group.gid()).count()
                && group.held().all(|(_, held)| held.phase == Phase::Serving)
        };
        self.changed == self.setting.changes.len()
            && self.acknowledged.len() == all
            && self.stage.groups.values().all(settled)
    }
}

impl Model for Town<'_> {
    /// The message that arrives, or `None` for the next change of the configuration.
    type Action = Option<Message>;

    fn actions(&self) -> Vec<Self::Action> {
        self.said.values().cloned().map(Some).chain([None]).collect()
    }

    fn after(&self, action: &Self::Action) -> Self {
        let mut next = self.clone();
        if let Some(message) = action {
            next.deliver(message);
        } else if let Some(change) = self.setting.changes.get(self.changed) {
            next.changed += 1;
            next.stage.change(change.clone());
        }
        next.run_movers();
        next
    }

    fn key(&self) -> impl Hash {
        let mut bytes = Vec::new();
        write(&(&self.stage.master, &self.stage.groups), &mut bytes);
        (bytes, self.said.keys().collect::<Vec<_>>(), &self.acknowledged, self.changed)
    }
}

fn search(setting: Setting<'_>, depth: usize) {
    let mut complete = false;
    let states = explore(Town::new(setting), depth, |town| {
        complete |= town.is_complete();
        town.check()
    });
    assert!(states.unwrap_or_else(|path| panic!("{path}")) >= 1000);
    assert!(complete, "no path leads to the end of all moves");
}

#[test]
#[ignore = "runs in soak"]
fn one_client_while_a_group_comes_and_another_goes() {
    let changes = [joining(&[2]), Change::Leave([Gid(1)].into())];
    search(Setting { groups: 2, shards: 1, clients: 1, requests: 2, changes: &changes }, 20);
}

#[test]
#[ignore = "runs in soak"]
fn two_clients_while_a_shard_moves() {
    let changes = [joining(&[2]), Change::Move(ShardId(0), Gid(2))];
    search(Setting { groups: 2, shards: 2, clients: 2, requests: 1, changes: &changes }, 19);
}

#[test]
#[ignore = "runs in soak"]
fn a_thousand_steps_at_random() {
    let (leave, give) = (Change::Leave([Gid(1)].into()), Change::Move(ShardId(0), Gid(2)));
    let changes = [joining(&[2]), joining(&[3]), leave, give, joining(&[1])];
    let setting = Setting { groups: 3, shards: 2, clients: 4, requests: 3, changes: &changes };
    let walks = sim::seeds(2, |seed| {
        let (mut rng, mut town) = (Rng::new(seed), Town::new(setting));
        for _ in 0..1000 {
            let messages: Vec<_> = match rng.chance(500) && !town.latest.is_empty() {
                true => town.latest.iter().collect(),
                false => town.said.values().collect(),
            };
            let message = messages[rng.below(messages.len() as u64) as usize];
            town = town.after(&(!rng.chance(10)).then(|| Rc::clone(message)));
            assert_eq!(town.check(), Ok(()));
        }
        usize::from(town.is_complete())
    });
    let complete: usize = walks.iter().sum();
    assert!(sim::is_replay() || 4 * complete >= walks.len(), "{complete} walks finished all moves");
}
