//! Invalid requests are rejected without changing the state.
//!
//! `Harness::pair()` starts in view 2 with primary n1 and backup n2, whose incarnations (run
//! numbers) are 1 and 2. Pings are written `(server, view)`.

use protocol::NodeId;
use viewservice::{
    Incarnation, Join, MAX_ADDR_LEN, MAX_SERVERS, Ping, Reply, Request, RequestError, ViewNum,
};

use crate::{
    golden::REQUEST_ERRORS,
    harness::{Harness, node},
};

/// Returns the status and the log length, ignoring elapsed times.
fn observable_state(harness: &mut Harness) -> String {
    let mut status = harness.status();
    for server in &mut status.servers {
        server.since_last_ping = std::time::Duration::ZERO;
    }
    status.view_age = std::time::Duration::ZERO;
    format!("{status:?} {}", harness.disk().len())
}

#[test]
fn request_for_another_node_is_rejected() {
    let mut harness = Harness::pair();
    let before = observable_state(&mut harness);
    let ping = harness.make_ping(2, 2);
    for peer in [None, Some(node(1)), Some(node(9))] {
        let reply = harness.call(peer, Request::Ping(ping.clone()));
        assert_eq!(reply, Reply::Ping(Err(RequestError::NodeMismatch)), "{peer:?}");
        let reply = harness.call(peer, Request::Join(Join { node: node(2) }));
        assert_eq!(reply, Reply::Join(Err(RequestError::NodeMismatch)), "{peer:?}");
    }
    simulator::assert_same!(observable_state(&mut harness), before);
}

#[test]
fn unissued_incarnation_is_rejected() {
    let mut harness = Harness::pair();
    let before = observable_state(&mut harness);
    let base = harness.make_ping(1, 2);
    let with_incarnation = |incarnation: u64| {
        let mut ping = base.clone();
        ping.server.member.incarnation = Incarnation(incarnation);
        ping
    };
    let invalid = [with_incarnation(0), with_incarnation(3), with_incarnation(u64::MAX)];
    for ping in invalid {
        assert_eq!(harness.try_ping(ping.clone()), Err(RequestError::NeverIssued), "{ping:?}");
    }
    simulator::assert_same!(observable_state(&mut harness), before);
}

#[test]
fn join_is_rejected_while_node_id_in_use() {
    let mut harness = Harness::pair();
    harness.ping(2, 2);
    let before = observable_state(&mut harness);
    // A node id is in use for 150 ms after its last ping.
    harness.advance_ms(149);
    assert_eq!(harness.try_join(2), Err(RequestError::NodeIdInUse));
    simulator::assert_same!(observable_state(&mut harness), before, "no incarnation was issued");
    harness.advance_ms(1);
    assert_eq!(harness.try_join(2), Ok(Incarnation(3)));
    assert_eq!(harness.try_join(2), Ok(Incarnation(4)), "a repeated join issues another");
    assert_eq!(
        harness.ping_uninitialized(2, 2).number,
        ViewNum(2),
        "a join alone supersedes no member"
    );
}

#[test]
fn superseded_incarnation_is_rejected() {
    let mut harness = Harness::pair();
    let stale_ping = harness.make_ping(2, 2);
    harness.start_empty(2);
    let by = harness.member(2).incarnation;
    assert_eq!(harness.try_ping(stale_ping.clone()), Err(RequestError::Superseded { by }));
    harness.settle(&[1, 2]);
    harness.restart_service();
    // The failure detector was reset, but the persistent view has the newer incarnation.
    assert_eq!(harness.try_ping(stale_ping), Err(RequestError::Superseded { by }));
}

#[test]
fn oversized_address_is_rejected() {
    for (length, is_accepted) in [(255, true), (256, true), (257, false), (100_000, false)] {
        let mut harness = Harness::pair();
        let mut ping = harness.make_ping(2, 2);
        ping.server.addr = "a".repeat(length);
        let before = observable_state(&mut harness);
        let result = harness.try_ping(ping);
        assert_eq!(result.is_ok(), is_accepted, "{length} of {MAX_ADDR_LEN}");
        if !is_accepted {
            assert_eq!(result, Err(RequestError::TooLarge));
            simulator::assert_same!(observable_state(&mut harness), before);
        }
    }
}

#[test]
fn excess_server_is_rejected_until_eviction() {
    let mut harness = Harness::pair();
    let last = MAX_SERVERS as u16;
    for number in 3..=last {
        harness.start_empty(number);
    }
    let early = harness.try_join(last + 1);
    assert_eq!(early, Err(RequestError::TooManyServers));
    let before = observable_state(&mut harness);
    let mut excess = harness.make_ping(1, 2);
    excess.server.member.node = NodeId(last + 1);
    assert_eq!(harness.try_ping(excess), Err(RequestError::TooManyServers));
    simulator::assert_same!(observable_state(&mut harness), before);
    // Idle servers are evicted after 100 silent intervals; view members never are.
    harness.run_intervals(101, &[(1, 2), (2, 2)]);
    assert_eq!(harness.status().servers.len(), 2);
    harness.start_empty(last + 1);
    assert_eq!(harness.status().servers.len(), 3);
}

#[test]
fn too_many_inherited_incarnations_are_rejected() {
    let mut harness = Harness::pair();
    let inherited = vec![Incarnation(1); viewservice::MAX_INHERITED + 1];
    let ping = Ping { inherited, ..harness.make_ping(1, 2) };
    assert_eq!(harness.try_ping(ping), Err(RequestError::TooLarge));
}

#[test]
fn every_request_error_has_descriptive_message() {
    for error in REQUEST_ERRORS {
        let message = error.to_string();
        assert!(message.contains(' ') && message.len() > 20, "{error:?}: {message}");
    }
    // `Superseded` names the newer incarnation.
    assert!(REQUEST_ERRORS[1].to_string().contains("300"));
}

/// Eviction must not depend on a ping arriving.
#[test]
fn join_evicts_long_silent_idle_servers() {
    let mut harness = Harness::new();
    for number in 1..=MAX_SERVERS as u16 {
        harness.start_empty(number);
    }
    assert_eq!(harness.try_join(100), Err(RequestError::TooManyServers));
    harness.advance_ms(20_000);
    assert!(harness.try_join(100).is_ok(), "{} should replace an evicted server", node(100));
}
