//! Expiry of client ids.

use paxosrsm::{ClientId, StateMachine};
use shardmaster::{
    Command, ConfigNum, ExpiredClients, Gid, Query, QueryResult, Response, Scheme, ShardMaster,
    client_registry::{LIFETIME_TICKS, MAX_CLIENTS},
};

/// Advances the clock by `ticks`, and returns the ids that have expired by then.
fn advance_clock(master: &mut ShardMaster, ticks: u32) -> ExpiredClients {
    for _ in 0..ticks {
        master.apply(Command::Tick);
    }
    match master.query(Query::NextConfig { gid: Gid(1), current: ConfigNum(0), identity: None }) {
        QueryResult::NextConfig(_, expired) => expired,
        other => panic!("{other:?}"),
    }
}

#[test]
fn id_expires_after_lifetime_and_is_not_reissued() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    for id in (1..=3).map(ClientId) {
        assert_eq!(master.apply(Command::Register), Response::Registered(id));
        assert!(!advance_clock(&mut master, LIFETIME_TICKS).contains(id));
        assert_eq!(advance_clock(&mut master, 1).below, ClientId(id.0 + 1));
    }
}

#[test]
fn oldest_ids_expire_early_when_too_many_are_valid() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    advance_clock(&mut master, LIFETIME_TICKS);
    for _ in 0..MAX_CLIENTS + 2 {
        master.apply(Command::Register);
    }
    for _ in 0..LIFETIME_TICKS {
        assert_eq!(advance_clock(&mut master, 1).below, ClientId(3));
    }
}
