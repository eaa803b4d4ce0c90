//! Helpers that give commands to a shardmaster.

use paxosrsm::StateMachine;
use protocol::{Gid, NodeId};
use shardmaster::{
    Change, Command, ConfigNum, Master, Members, Refusal, Report, Response, ShardId, ShardMap,
};

pub fn members(gid: u32) -> Members {
    let at =
        |node: u32| (NodeId((gid * 3 + node) as u16), format!("127.0.0.1:{}", gid * 10 + node));
    (1..=3).map(at).collect()
}

pub fn joining(gids: &[u32]) -> Change {
    Change::Join(gids.iter().map(|gid| (Gid(*gid), members(*gid))).collect())
}

pub fn leaving(gids: &[u32]) -> Change {
    Change::Leave(gids.iter().map(|gid| Gid(*gid)).collect())
}

pub fn told(master: &mut Master, change: Change) -> Response {
    master.apply(Command::Change(change))
}

pub fn changed(master: &mut Master, change: Change) -> ShardMap {
    let before = master.newest().num;
    assert_eq!(told(master, change), Response::Changed(before.next()));
    master.newest().clone()
}

pub fn refused(master: &mut Master, change: Change, why: Refusal) {
    let before = master.clone();
    assert_eq!(told(master, change), Response::Refused(why));
    assert_eq!(*master, before, "what is refused changes nothing");
}

pub fn report(master: &mut Master, gid: u32, reached: u64, work: &[(u16, u32)]) {
    let work = work.iter().map(|(shard, work)| (ShardId(*shard), *work)).collect();
    let report = Report { gid: Gid(gid), reached: ConfigNum(reached), work };
    assert_eq!(master.apply(Command::Report(report)), Response::Noted);
}
