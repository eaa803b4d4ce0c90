//! Groups, clerks and movers without any network: what passes between them is carried by hand.

use bytes::Bytes;
use paxosrsm::{ClientId, RequestNo, StateMachine};
use shardmaster::{Change, Expired};

use shardkv::{
    Answer, Birth, Body, Command, Gid, Group, Op, Out, Question, Response, ShardId, TxnId, Version,
    command::{Arriving, Duties},
    image::{Cursor, Piece},
    session::Told,
    shard::Shard,
};

use crate::stage::Stage;
pub use crate::town::b;

pub fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId(client), seq: RequestNo(seq) }
}

/// These operations, without a condition.
pub fn body(ops: &[(&str, Op)]) -> Body {
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    Body { conds: Vec::new(), ops }
}

/// A request of a client that may still ask about all its requests.
pub fn exec(group: &mut Group, id: TxnId, body: Body) -> Response {
    group.apply(exec_command(id, 1, body))
}

pub fn exec_command(id: TxnId, floor: u64, body: Body) -> Command {
    Command::Exec { id, floor: RequestNo(floor), body, birth: Birth(id.seq.0) }
}

/// The request number is also the start time.
pub fn prepare_command(id: TxnId, body: Body, participants: &[u16]) -> Command {
    let participants = participants.iter().copied().map(ShardId).collect();
    Command::Prepare { id, floor: RequestNo(1), body, participants, birth: Birth(id.seq.0) }
}

pub fn append(key: &str, tail: &str) -> Body {
    Body::one(b(key), Op::Append(b(tail)))
}

pub fn expired(below: u64) -> Expired {
    Expired { below: ClientId(below) }
}

pub fn written(version: u64) -> Response {
    done(&[Out::Written(Version(version))])
}

pub fn done(outs: &[Out]) -> Response {
    Response::Told(Told::Done(outs.to_vec()))
}

/// What a key has, as whoever reads it is told.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    match group.query(Question::Read(vec![b(key)])) {
        Answer::Read(mut seen) => seen.pop().and_then(|seen| seen.value),
        other => panic!("{key} cannot be read: {other:?}"),
    }
}

pub fn duties(group: &Group) -> Duties {
    match group.query(Question::Duties) {
        Answer::Duties(duties) => *duties,
        other => panic!("it was asked for its duties, and said {other:?}"),
    }
}

/// Moves shards step by step, without a mover.
impl Stage {
    pub fn give(&mut self, shard: u16, to: u32) {
        self.change(Change::Move(ShardId(shard), Gid(to)));
    }

    /// Gives a shard to group 2, and lets the groups 1 and 2 follow.
    pub fn begin_move(&mut self, shard: u16) {
        self.give(shard, 2);
        assert!(self.follow(Gid(1)) && self.follow(Gid(2)));
    }

    /// Copies one piece to group 2 without stopping the old owner.
    pub fn copy_piece(&mut self) -> Piece {
        let (arriving, piece) = self.fetch(Gid(2)).expect("a piece");
        assert_eq!(self.install(Gid(2), &arriving, &piece), Response::Noted);
        piece
    }

    /// A group goes on to its next configuration. Whether there is one, and it may.
    pub fn follow(&mut self, gid: Gid) -> bool {
        let group = self.groups.get_mut(&gid).expect("it is there");
        let Duties { config: has, free, .. } = duties(group);
        let news = self.master.query(shardmaster::Question::News { gid, has });
        let shardmaster::Answer::News(map, _) = news else { panic!("it was asked for news") };
        let Some(map) = map.filter(|_| free) else { return false };
        assert_eq!(group.apply(Command::Follow(Box::new(map))), Response::Noted);
        true
    }

    /// The next piece of the first shard that is on its way to a group, if its old owner has heard
    /// of that. Whoever asks goes by what the group says, like a mover that was just born.
    pub fn fetch(&self, to: Gid) -> Option<(Arriving, Piece)> {
        let duties = duties(&self.groups[&to]);
        let arriving = duties.arriving.into_iter().next()?;
        let Arriving { shard, at, cursor, .. } = arriving;
        let image = Question::Image { shard, at, from: cursor };
        match self.groups[&arriving.from].query(image) {
            Answer::Image(piece) => Some((arriving, piece)),
            Answer::Early => None,
            other => panic!("{shard} is not with its old owner: {other:?}"),
        }
    }

    pub fn install(&mut self, to: Gid, arriving: &Arriving, piece: &Piece) -> Response {
        let Arriving { shard, at, cursor, .. } = *arriving;
        let piece = piece.clone();
        self.group(to.0).apply(Command::Install { shard, at, from: cursor, piece })
    }

    /// Carries a piece to a group, if there is one. The old owner stops when there is no more, and
    /// in the end the copy is what was copied.
    pub fn bring(&mut self, to: Gid) -> bool {
        let Some((arriving, piece)) = self.fetch(to) else { return false };
        assert_eq!(self.install(to, &arriving, &piece), Response::Noted);
        let Arriving { shard, at, from, .. } = arriving;
        if piece.caught_up {
            let told = self.group(from.0).apply(Command::Freeze { shard, at });
            assert_eq!(told, Response::Noted);
        }
        if piece.next == Cursor::End {
            let (old, new) = self.both(to, &arriving);
            assert_eq!(new.content(), old.content(), "{shard} is not what it was");
        }
        true
    }

    /// A shard as its old owner gave it away, and as the new one has it.
    pub fn both(&self, to: Gid, arriving: &Arriving) -> (&Shard, &Shard) {
        let key = (arriving.shard, arriving.at);
        let mut left = self.groups[&arriving.from].left();
        let (.., old) = left.find(|(shard, at, _)| (*shard, *at) == key).expect("it was given");
        let mut held = self.groups[&to].held();
        let (_, new) = held.find(|(shard, _)| *shard == arriving.shard).expect("it has come");
        (&old.shard, &new.shard)
    }

    /// Everybody goes on until there is nothing to do.
    pub fn settle(&mut self) {
        let gids: Vec<Gid> = self.groups.keys().copied().collect();
        let mut busy = true;
        while busy {
            busy = false;
            for gid in &gids {
                busy |= self.follow(*gid);
                busy |= self.bring(*gid);
            }
        }
    }
}
