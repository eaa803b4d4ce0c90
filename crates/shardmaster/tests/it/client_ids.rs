//! Expiry of client ids.

use paxosrsm::{ClientId, StateMachine};
use shardmaster::{
    Answer, Command, ConfigNum, Expired, Gid, Master, Question, Response, Scheme,
    roster::{LIFETIME_TICKS, MAX_CLIENTS},
};

fn expired_after(master: &mut Master, ticks: u32) -> Expired {
    for _ in 0..ticks {
        master.apply(Command::Tick);
    }
    match master.query(Question::News { gid: Gid(1), has: ConfigNum(0) }) {
        Answer::News(_, expired) => expired,
        other => panic!("{other:?}"),
    }
}

#[test]
fn id_expires_after_its_whole_lifetime_and_is_not_issued_again() {
    let mut master = Master::new(Scheme::Tagged, 1);
    for id in (1..=3).map(ClientId) {
        assert_eq!(master.apply(Command::Register), Response::Registered(id));
        assert!(!expired_after(&mut master, LIFETIME_TICKS).has(id));
        assert_eq!(expired_after(&mut master, 1).below, ClientId(id.0 + 1));
    }
}

#[test]
fn oldest_ids_expire_early_when_too_many_are_valid() {
    let mut master = Master::new(Scheme::Tagged, 1);
    expired_after(&mut master, LIFETIME_TICKS);
    for _ in 0..MAX_CLIENTS + 2 {
        master.apply(Command::Register);
    }
    for _ in 0..LIFETIME_TICKS {
        assert_eq!(expired_after(&mut master, 1).below, ClientId(3));
    }
}
