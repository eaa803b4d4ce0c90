//! A sharded store without a network or replicas: each request is applied by a function call.

use std::collections::BTreeMap;

use paxosrsm::StateMachine;
use protocol::NodeId;
use shardkv::{
    Gid, Group, Response,
    mover::{Errand, Heard, Mover},
};
use shardmaster::{Answer, Change, Command, Master, Members, Question, Scheme};

/// A shardmaster and its groups. A key belongs to the shard that its first digit names.
#[derive(Clone)]
pub struct Stage {
    pub master: Master,
    pub groups: BTreeMap<Gid, Group>,
}

/// The replicas of a group: 11, 12 and 13 for the first.
pub fn members(gid: u32) -> Members {
    (1..=3).map(|at| (NodeId(gid as u16 * 10 + at), format!("host-{gid}:{at}"))).collect()
}

pub fn joining(gids: &[u32]) -> Change {
    Change::Join(gids.iter().map(|gid| (Gid(*gid), members(*gid))).collect())
}

impl Stage {
    /// Creates a store whose shards are dealt out to `gids` in turn.
    pub fn new(shards: u16, gids: &[u32]) -> Self {
        let master = Master::new(Scheme::FirstByte, shards);
        let mut stage = Self { master, groups: BTreeMap::new() };
        if !gids.is_empty() {
            stage.change(joining(gids));
            stage.migrate();
        }
        stage
    }

    /// Returns a group, which is created on first use.
    pub fn group(&mut self, gid: u32) -> &mut Group {
        self.groups.entry(Gid(gid)).or_insert_with(|| Group::new(Gid(gid)))
    }

    /// Creates the next configuration. No group knows it yet.
    pub fn change(&mut self, change: Change) {
        let response = self.master.apply(Command::Change(change));
        assert!(matches!(response, shardmaster::Response::Changed(_)), "{response:?}");
        for gid in self.master.newest().groups.clone().keys() {
            self.group(gid.0);
        }
    }

    /// Runs the movers of all groups for long enough to finish a few configurations.
    pub fn migrate(&mut self) {
        let mut movers: Vec<_> = self.groups.keys().map(|gid| (*gid, Mover::new(*gid))).collect();
        for _ in 0..16 {
            for (gid, mover) in &mut movers {
                wake(mover, |errand| self.run(*gid, errand));
            }
        }
    }

    /// Carries out a request of the mover of group `own`.
    pub fn run(&mut self, own: Gid, errand: Errand) -> Heard {
        let ask_master = |question| match self.master.query(question) {
            Answer::News(map, gone) => Heard::News(map, gone),
            Answer::Have(have) => Heard::Have(have),
            other => panic!("unexpected answer: {other:?}"),
        };
        match errand {
            Errand::Ask(question) => Heard::Answer(self.group(own.0).query(question)),
            Errand::AskGroup(gid, _, question) => Heard::Answer(self.group(gid.0).query(question)),
            Errand::Tell(command) => Heard::Response(self.group(own.0).apply(command)),
            Errand::TellGroup(gid, _, command) => Heard::Response(self.group(gid.0).apply(command)),
            Errand::News(gid, has) => ask_master(Question::News { gid, has }),
            Errand::Have(all) => ask_master(Question::Have(all)),
            Errand::Newest => Heard::Newest(self.master.newest().clone()),
            Errand::Report(report) => {
                self.master.apply(Command::Report(report));
                Heard::Response(Response::Noted)
            }
        }
    }
}

/// Wakes `mover` at its deadline and passes its requests to `run` until it has to wait.
pub fn wake(mover: &mut Mover, mut run: impl FnMut(Errand) -> Heard) {
    let now = mover.deadline();
    let mut errands = mover.wake(now, true);
    while !errands.is_empty() {
        let (no, errand) = errands.remove(0);
        errands.extend(mover.heard(now, no, run(errand)));
    }
}
