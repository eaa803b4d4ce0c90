//! Expiry of client ids.

use paxosrsm::{ClientId, Service};
use shardmaster::{
    Command, ConfigNum, ExpiredClients, Gid, GroupReport, LIFETIME_TICKS, Query, QueryResult,
    Response, Scheme, ShardMaster, limits::MAX_CLIENTS,
};

/// Advances the clock by `ticks`, and returns the ids that have expired by then.
fn advance_clock(master: &mut ShardMaster, ticks: u32) -> ExpiredClients {
    for _ in 0..ticks {
        master.apply(Command::Tick);
    }
    match master.query(Query::NextConfig {
        gid: Gid(1),
        current: ConfigNum(0),
        identity: Default::default(),
        membership: 0,
    }) {
        QueryResult::NextConfig(_, expired) => expired,
        other => panic!("{other:?}"),
    }
}

#[test]
fn id_expires_after_lifetime_and_is_not_reissued() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    for id in (1..=3).map(ClientId::lowest) {
        assert_eq!(master.apply(Command::Register { nonce: 0 }), Response::Registered(id));
        assert!(!advance_clock(&mut master, LIFETIME_TICKS).contains(id));
        assert_eq!(advance_clock(&mut master, 1).below, ClientId::lowest(id.number + 1));
    }
}

#[test]
fn oldest_ids_expire_early_when_too_many_are_valid() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    advance_clock(&mut master, LIFETIME_TICKS);
    for _ in 0..MAX_CLIENTS + 2 {
        master.apply(Command::Register { nonce: 0 });
    }
    for _ in 0..LIFETIME_TICKS {
        assert_eq!(advance_clock(&mut master, 1).below, ClientId::lowest(3));
    }
}

#[test]
fn copy_skips_the_ids_that_a_group_refuses() {
    let mut copy = ShardMaster::new(Scheme::HashTag, 1);
    let expired = ExpiredClients { below: ClientId::lowest(1000) };
    let gid = Gid(1);
    let installed = ConfigNum(0);
    let load = Vec::new();
    copy.apply(Command::Report(GroupReport {
        gid,
        members: Default::default(),
        adopted: installed,
        installed,
        expired,
        load,
    }));
    let id = ClientId { number: 1000, nonce: 7 };
    assert_eq!(copy.apply(Command::Register { nonce: 7 }), Response::Registered(id));
    assert_eq!(advance_clock(&mut copy, 1), expired);
}

#[test]
fn id_is_valid_only_at_the_shardmaster_that_issued_it_and_until_it_expires() {
    let mut master = ShardMaster::new(Scheme::HashTag, 1);
    let is_valid = |master: &ShardMaster, number, nonce| {
        master.query(Query::IsValid(ClientId { number, nonce })) == QueryResult::IsValid(true)
    };
    master.apply(Command::Register { nonce: 7 });
    advance_clock(&mut master, LIFETIME_TICKS);
    master.apply(Command::Register { nonce: 8 });
    assert!(is_valid(&master, 1, 7) && is_valid(&master, 2, 8));
    assert!(!is_valid(&master, 1, 8), "another store has issued this number to another client");
    assert!(!is_valid(&master, 3, 8) && !is_valid(&master, 0, 7));

    advance_clock(&mut master, 1);
    assert!(!is_valid(&master, 1, 7) && is_valid(&master, 2, 8));

    for _ in 0..MAX_CLIENTS {
        master.apply(Command::Register { nonce: 9 });
    }
    assert!(!is_valid(&master, 2, 8) && is_valid(&master, 3, 9), "the nonces are bounded");
}
