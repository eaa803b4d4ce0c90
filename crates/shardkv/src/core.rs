//! A group: the shards that its own log says it serves, and those on their way.

#![deny(clippy::disallowed_methods)]

mod look;
mod moves;
mod perform;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::machine::{Image, StateMachine, read};
use protocol::planted;
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, Expired, Gid, Scheme, ShardId, ShardMap};

use crate::{
    TxnId,
    admission::Admission,
    command::{Answer, Away, Command, Question, Response},
    image::Cursor,
    shard::Shard,
};

/// How an image is written, its first byte.
const FORM: u8 = 1;

/// What a group does with a shard that is here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Serves it.
    Serving,
    /// Serves it, while its next owner copies it.
    Handing {
        /// To whom.
        to: Gid,
        /// By which configuration.
        at: ConfigNum,
    },
    /// Does not serve it yet: not all of it is here.
    Arriving {
        /// From whom.
        from: Gid,
        /// By which configuration.
        at: ConfigNum,
        /// How much is here.
        cursor: Cursor,
        /// As of which clock the last piece was read.
        as_of: Version,
    },
}

impl Phase {
    /// Whether it is served.
    #[must_use]
    pub fn serves(&self) -> bool {
        !matches!(self, Self::Arriving { .. })
    }
}

/// A shard that is here, or comes here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// What is done with it.
    pub phase: Phase,
    /// What is in it.
    pub shard: Shard,
}

/// A shard that this group does not serve any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// Who has it now; nobody, if there was no group to give it to.
    pub to: Gid,
    /// What was in it when it was served last.
    pub shard: Shard,
    /// Its new owner has all of it; what is here may go.
    pub dropped: bool,
}

/// A group of a sharded store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    gid: Gid,
    map: ShardMap,
    expired: Expired,
    held: BTreeMap<ShardId, Held>,
    /// By the configuration that gave it away: it may have come back and gone again meanwhile.
    left: BTreeMap<(ShardId, ConfigNum), Left>,
    /// Bytes freed of what was given away, until somebody wants to know.
    #[serde(skip)]
    freed: u64,
}

impl Group {
    /// A group that has heard of no configuration.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self {
            gid,
            map: ShardMap::first(Scheme::default(), 1),
            expired: Expired::default(),
            held: BTreeMap::new(),
            left: BTreeMap::new(),
            freed: 0,
        }
    }

    /// Which one.
    #[must_use]
    pub fn gid(&self) -> Gid {
        self.gid
    }

    /// The configuration that it has come to.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        &self.map
    }

    /// Every shard that is here or comes here.
    pub fn held(&self) -> impl Iterator<Item = (ShardId, &Held)> {
        self.held.iter().map(|(shard, held)| (*shard, held))
    }

    /// Every shard that it does not serve any more and still has, and which configuration gave it
    /// away.
    pub fn left(&self) -> impl Iterator<Item = (ShardId, ConfigNum, &Left)> {
        self.left.iter().map(|((shard, at), left)| (*shard, *at, left))
    }

    /// The shard that a key belongs to, if this group serves it.
    #[must_use]
    pub fn serving(&self, key: &[u8]) -> Option<&Shard> {
        let held = self.held.get(&self.map.shard_of(key))?;
        held.phase.serves().then_some(&held.shard)
    }

    fn served(&mut self, shard: ShardId) -> Option<&mut Shard> {
        let held = self.held.get_mut(&shard)?;
        held.phase.serves().then_some(&mut held.shard)
    }

    fn serves(&self, shard: ShardId) -> bool {
        self.held.get(&shard).is_some_and(|held| held.phase.serves())
    }

    /// Says so if none of these shards is served here: then it is another group's business.
    fn nowhere(&self, shards: &[ShardId]) -> Option<Response> {
        if shards.iter().any(|shard| self.serves(*shard)) {
            return None;
        }
        self.away(shards).map(Response::Elsewhere)
    }

    /// Says so if one of these shards is not served here.
    fn away(&self, shards: &[ShardId]) -> Option<Away> {
        let missing = shards.iter().find(|shard| !self.serves(**shard))?;
        let still_at = match self.held.get(missing).map(|held| held.phase) {
            Some(Phase::Arriving { from, .. }) => from,
            _ => Gid::NONE,
        };
        Some(Away { config: self.map.num, still_at })
    }
}

impl StateMachine for Group {
    type Command = Command;
    type Response = Response;
    type Query = Question;
    type Answer = Answer;
    type Usher = Admission;

    fn apply(&mut self, command: Command) -> Response {
        if !command.fits() {
            return Response::Refused;
        }
        match command {
            Command::Exec { id, floor, body, .. } => self.exec(id, floor, &body),
            Command::Prepare { id, floor, body, participants, birth } => {
                self.prepare(id, floor, &body, (&participants, birth))
            }
            Command::Settle(all) => {
                let shards: Vec<ShardId> = all.iter().map(|settle| settle.shard).collect();
                self.nowhere(&shards).unwrap_or_else(|| {
                    Response::Standing(all.iter().map(|settle| self.settle(settle)).collect())
                })
            }
            Command::Fence { id, shard, participants } => self
                .nowhere(&[shard])
                .unwrap_or_else(|| Response::Standing(vec![self.fence(id, shard, &participants)])),
            Command::Forget(all) => {
                all.into_iter().for_each(|(id, shard)| self.forget(id, shard));
                Response::Noted
            }
            Command::Follow(map) => self.follow(*map),
            Command::Expire(expired) => self.expire(expired),
            Command::Freeze { shard, at } => self.freeze_shard(shard, at),
            Command::Install { shard, at, from, piece } => self.install((shard, at), from, &piece),
            Command::Drop { shard, at } => self.drop_shard(shard, at),
            Command::Sweep { shard, at } => self.sweep(shard, at),
        }
    }

    fn query(&self, question: Question) -> Answer {
        match question {
            Question::Read(keys) => self.read(&keys, TxnId::NONE),
            Question::Take(id, _, keys) => self.read(&keys, id),
            Question::Same(seen) => self.same(&seen),
            Question::Scan(shard, prefix, from) => self.scan(shard, &prefix, from),
            Question::Inspect(id, shard) => self.inspect(id, shard),
            Question::Find(id) => Answer::Found(self.find(id)),
            Question::Leftovers => Answer::Leftovers(self.leftovers()),
            Question::Intents => Answer::Intents(self.pending()),
            Question::Image { shard, at, from } => self.image((shard, at), from),
            Question::Duties => Answer::Duties(Box::new(self.duties())),
            Question::Overview => Answer::Overview(self.overview()),
        }
    }

    fn freed(&mut self) -> u64 {
        std::mem::take(&mut self.freed)
    }

    fn freeze(&self) -> Image {
        Image::of(FORM, self.clone()) // Keys and values are shared, not copied.
    }

    fn restore(image: &Bytes) -> Option<Self> {
        let (form, rest) = image.split_first()?;
        let mut group: Option<Self> = read(rest).filter(|_| *form == FORM);
        if planted::is("forgets-its-votes-at-a-restart") {
            let held = group.iter_mut().flat_map(|group| group.held.values_mut());
            held.for_each(|held| held.shard.forget_what_is_prepared());
        }
        group
    }
}
