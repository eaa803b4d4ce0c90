//! Looking: whoever reads passes the same check as whoever writes.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvpaxos::Version;
use paxosrsm::{ClientId, machine::fingerprint};
use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, Phase};
use crate::{
    Body, Map, Seen, TxnId,
    command::{Answer, Arriving, Duties, Overview, Pending, Settle},
    image::Cursor,
    noun::MAX_OPERATIONS,
    session::Record,
    shard::{Intent, Shard},
};

/// Bytes of one answer, keys and values together, at most; a single value always fits.
const MAX_ANSWER: usize = 2 << 20;
/// Keys that one page of a scan looks at, at most.
const SCANNED: usize = 4096;
/// Bytes of a page, at most, and one value.
const PAGE: usize = 256 << 10;
/// Duties of one kind that are told at once; of shards that arrive, from each group.
const TOLD: usize = 32;

impl Group {
    /// `id` has taken the keys for itself: what it has prepared is not in its way.
    pub(super) fn read(&self, keys: &[Bytes], id: TxnId) -> Answer {
        if keys.len() > MAX_OPERATIONS {
            return Answer::TooMuch;
        }
        let shards = self.map.shards_of_keys(keys.iter());
        if let Some(away) = self.away(&shards) {
            return Answer::Elsewhere(away);
        }
        let (mut found, mut room) = (Vec::with_capacity(keys.len()), MAX_ANSWER);
        for key in keys {
            let shard = &self.held[&self.map.shard_of(key)].shard;
            shard.work.count();
            // What is only read by others may be read.
            if let Some(other) = shard.in_the_way(key, false, id) {
                return Answer::Blocked(other);
            }
            let (value, version) = shard.get(key);
            let size = value.map_or(0, Bytes::len);
            let Some(left) = room.checked_sub(size) else { return Answer::TooMuch };
            room = left;
            found.push(Seen { value: value.cloned(), version });
        }
        Answer::Read(found)
    }

    /// From its end to its beginning, like the walk of a copy: what is there all the while is found.
    pub(super) fn scan(&self, shard: ShardId, prefix: &[u8], from: Option<u64>) -> Answer {
        if let Some(away) = self.away(&[shard]) {
            return Answer::Elsewhere(away);
        }
        // The keys of a shard stand in another order where it goes. Whoever comes with a place in the old
        // one begins again.
        let stay = self.stay(shard);
        let shard = &self.held[&shard].shard;
        if let Some(other) = shard.will_write(prefix) {
            return Answer::Blocked(other);
        }
        let entries = &shard.entries;
        let place = from.filter(|from| from >> 32 == stay).map(|from| from & u64::from(u32::MAX));
        let place = place.and_then(|from| usize::try_from(from).ok()).unwrap_or(usize::MAX);
        let start = place.min(entries.len());
        let (mut found, mut size, mut at) = (Vec::new(), 0, start);
        while at > start.saturating_sub(SCANNED) && size < PAGE {
            at -= 1;
            let Some((key, (value, version))) = entries.get_index(at) else { break };
            if key.starts_with(prefix) {
                size += key.len() + value.len();
                found.push((key.clone(), Seen { value: Some(value.clone()), version: *version }));
            }
        }
        Answer::Page(found, (at > 0).then_some(stay << 32 | at as u64))
    }

    /// Something about who has a shard, and since when, that hardly ever is the same for another stay.
    fn stay(&self, shard: ShardId) -> u64 {
        let since = self.map.place(shard).unwrap_or_default().since;
        fingerprint(u64::from(self.gid.0), &since.0.to_le_bytes()) >> 32
    }

    /// Whether these keys are as somebody saw them, and nobody is about to write one. If not, how they
    /// are now.
    pub(super) fn same(&self, seen: &[(Bytes, bool, Version)]) -> Answer {
        if let Some(away) = self.away(&self.map.shards_of_keys(seen.iter().map(|(key, ..)| key))) {
            return Answer::Elsewhere(away);
        }
        let mut same = true;
        for (key, was_there, version) in seen {
            let shard = &self.held[&self.map.shard_of(key)].shard;
            if let Some(other) = shard.in_the_way(key, false, TxnId::NONE) {
                return Answer::Blocked(other);
            }
            let (value, now) = shard.get(key);
            same &= (value.is_some(), now) == (*was_there, *version);
        }
        if same {
            return Answer::Same;
        }
        let keys: Vec<Bytes> = seen.iter().map(|(key, ..)| key.clone()).collect();
        self.read(&keys, TxnId::NONE)
    }

    pub(super) fn inspect(&self, id: TxnId, shard: ShardId) -> Answer {
        match self.away(&[shard]) {
            Some(away) => Answer::Elsewhere(away),
            None => {
                let gone = self.expired.has(id.client);
                Answer::Standing(self.held[&shard].shard.standing(id, gone))
            }
        }
    }

    fn all_served(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        let served = self.held.iter().filter(|(_, held)| held.phase.serves());
        served.map(|(shard, held)| (*shard, &held.shard))
    }

    /// What a transaction keeps in each shard that is served here.
    pub fn intents(&self, id: TxnId) -> impl Iterator<Item = &Intent> {
        self.all_served().filter_map(move |(_, shard)| shard.intents.get(&id))
    }

    /// Where a transaction is prepared, of the shards that are served here.
    pub fn keeps_in(&self, id: TxnId) -> impl Iterator<Item = ShardId> {
        let mine = self.all_served().filter(move |(_, shard)| shard.intents.contains_key(&id));
        mine.map(|(number, _)| number)
    }

    /// Every transaction that is prepared in a shard that is served here.
    #[must_use]
    pub fn prepared(&self) -> BTreeSet<TxnId> {
        self.all_served().flat_map(|(_, shard)| shard.intents.keys().copied()).collect()
    }

    /// Whether a shard that this request touches has heard it before.
    #[must_use]
    pub fn remembers(&self, id: TxnId, body: &Body) -> bool {
        let known = |key: &Bytes| {
            self.serving(key).is_some_and(|shard| shard.sessions.record(id).is_some())
        };
        body.keys().any(known)
    }

    pub(super) fn find(&self, id: TxnId) -> Option<Vec<ShardId>> {
        self.all_served().find_map(|(number, shard)| match shard.sessions.record(id)? {
            Record::Prepared => Some(shard.intents.get(&id)?.participants.clone()),
            Record::Finished { participants, .. } if participants.is_empty() => Some(vec![number]),
            Record::Finished { participants, .. } => Some(participants.clone()),
        })
    }

    /// Everybody else has settled them by now, or will when told once more; then they can be
    /// forgotten.
    pub(super) fn leftovers(&self) -> Vec<Settle> {
        let gone = |client: &ClientId| self.expired.has(*client);
        let all = self.all_served().flat_map(|(number, shard)| {
            let clients =
                shard.sessions.behind(ClientId(0)).take_while(move |(client, _)| gone(client));
            clients.flat_map(move |(client, session)| {
                session.records.iter().filter_map(move |(seq, record)| match record {
                    Record::Finished { told, participants } if !participants.is_empty() => {
                        let id = TxnId { client, seq: *seq };
                        let (done, participants) = (told.is_done(), participants.clone());
                        Some(Settle { id, shard: number, done, participants })
                    }
                    _ => None,
                })
            })
        });
        all.take(TOLD).collect()
    }

    pub(super) fn pending(&self) -> Vec<Pending> {
        let ids = self.prepared().into_iter().take(MAX_OPERATIONS);
        let pending = ids.filter_map(|id| {
            let intents: Vec<&Intent> = self.intents(id).collect();
            let first = intents.first()?;
            let writes = intents.iter().flat_map(|it| it.writes.iter().map(|(key, _)| key.clone()));
            let reads = intents.iter().flat_map(|it| it.reads.iter().cloned());
            Some(Pending {
                id,
                birth: first.birth,
                participants: first.participants.clone(),
                writes: writes.take(TOLD).collect(),
                reads: reads.take(TOLD).collect(),
                // That is not in the state: see `crate::admission`.
                waits: Vec::new(),
            })
        });
        pending.collect()
    }

    /// A piece of a shard for its new owner: also while it is still served here.
    pub(super) fn image(&self, (shard, at): (ShardId, ConfigNum), from: Cursor) -> Answer {
        if at > self.map.num {
            return Answer::Early;
        }
        if let Some(left) = self.left.get(&(shard, at)).filter(|left| !left.dropped) {
            return Answer::Image(left.shard.piece(from, true, self.expired));
        }
        match self.held.get(&shard) {
            Some(held) if matches!(held.phase, Phase::Handing { at: by, .. } if by == at) => {
                Answer::Image(held.shard.piece(from, false, self.expired))
            }
            _ => Answer::Gone,
        }
    }

    pub(super) fn duties(&self) -> Duties {
        let mut told: Map<Gid, usize> = Map::default();
        let arriving = self.held.iter().filter_map(|(shard, held)| {
            let Phase::Arriving { from, at, cursor, .. } = held.phase else { return None };
            // One group that is away must not hide the others.
            let count = told.entry(from).or_default();
            *count += 1;
            let members = self.map.members(from).cloned().unwrap_or_default();
            (*count <= TOLD).then_some(Arriving { shard: *shard, at, from, members, cursor })
        });
        let left = |dropped| self.left.iter().filter(move |(_, left)| left.dropped == dropped);
        let given = left(false).filter(|(_, left)| left.to.is_some());
        Duties {
            config: self.map.num,
            expired: self.expired,
            free: self.is_settled(),
            arriving: arriving.collect(),
            given: given.map(|((shard, at), left)| (*shard, *at, left.to)).collect(),
            dropped: left(true).map(|(key, _)| *key).take(TOLD).collect(),
            work: self.all_served().map(|(number, shard)| (number, shard.work.total())).collect(),
        }
    }

    pub(super) fn overview(&self) -> Overview {
        let serving = self.all_served().map(|(number, shard)| (number, shard.len() as u64));
        Overview { config: self.map.num, serving: serving.collect() }
    }
}
