//! The primary/backup store: requests, retries, traffic and memory.
//!
//! Node 0 is the view service. In a `(primary, backup)` pair, 0 means that the role is vacant.

use std::time::Duration;

use bytes::Bytes;
use layer_simulations::{
    pb::{
        Params,
        script::{PbCluster, pb_pair, pb_servers},
    },
    scenarios::scenario_on,
    sim_cluster::{append, get, put, random_action, scenario},
};
use pbservice::{
    ClientReply, Command, Get, OpenSession, Reply, Request, RequestError, Response, ServerRole,
    SessionId, Submit,
};
use protocol::{Rng, SeqNum};
use simulator::{DurationRange, reliable_plan};
use viewservice::PING_INTERVAL;

#[test]
fn primary_serves_without_backup() {
    scenario_on(10, pb_servers(1), |cluster, _| {
        let client = cluster.add_client();
        let timeout = Duration::from_secs(1);
        cluster.wait_until(timeout, "a primary", |cluster| cluster.primary_and_backup() == (1, 0));
        for key in ["a", "b", "c"] {
            cluster.execute(client, put(key, format!("1{key}")));
        }
        cluster.execute(client, append("a", "+"));
        cluster.execute(client, append("new", "begun"));
        cluster.execute(client, put("b", "2b"));
        for (key, expected) in [("a", "1a+"), ("b", "2b"), ("c", "1c"), ("new", "begun")] {
            let value = cluster.get(client, key);
            assert!(value == Some(expected.into()), "{key}: {value:?}");
        }
        let absent = cluster.get(client, "missing");
        assert!(absent.is_none(), "{absent:?}");
    });
}

#[test]
fn primary_serves_during_state_transfer() {
    scenario(10, |seed| {
        let mut plan = reliable_plan(seed);
        // Slow links make the state transfer long enough to overlap with requests.
        plan.profile.delay = DurationRange::new(Duration::from_millis(1), Duration::from_millis(4));
        let mut cluster = PbCluster::with_servers_down(Params::new(2), plan, &[2]);
        let clients = cluster.add_clients(4);
        for n in 0..30 {
            let client = clients[n % 4];
            cluster.submit(client, put(&format!("large{n}"), vec![b'x'; 20_000]));
            cluster.wait_until_idle(&[client], Duration::from_secs(5));
        }

        cluster.run_for(Duration::from_millis(7 * (seed % 20)));
        cluster.restart(2);
        let start = cluster.world.now();
        let mut served_during_transfer = 0;
        while !cluster.is_paired() {
            let is_overdue = cluster.world.now().since(start) > PING_INTERVAL * 10;
            assert!(!is_overdue, "no backup after ten intervals");
            let before = cluster.history().len();
            let is_transferring =
                cluster.inspect_server(1, |server| server.role()) == Some(ServerRole::Transferring);
            cluster.submit_if_idle(&clients, &mut |_, number| {
                append(["large3", "large25", "log"][number as usize % 3], format!("[{number}]"))
            });
            cluster.run_for(Duration::from_millis(1));
            if is_transferring {
                served_during_transfer += cluster.history().len() - before;
            }
        }
        assert!(served_during_transfer > 0, "no request was served during the transfer");

        cluster.wait_until_idle(&clients, Duration::from_secs(1));
        cluster.execute(clients[0], put("after", "1"));
        let value = cluster.get(clients[0], "log");
        assert!(value.is_some(), "the key `log` is missing");
        let local = cluster.local_value(2, "after");
        assert!(local == Some(b"1".to_vec()), "the backup has {local:?}");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn view_service_load_is_independent_of_request_count() {
    scenario(10, |seed| {
        let mut cluster = PbCluster::paired(Params::new(2), reliable_plan(seed));
        let client = cluster.add_client();
        let calls = |cluster: &PbCluster| cluster.world.system.view_service_requests;
        let start = cluster.world.now();
        let before = calls(&cluster);
        for n in 0..100 {
            cluster.execute(client, put("a", format!("{n}")));
        }
        let intervals =
            cluster.world.now().since(start).as_secs_f64() / PING_INTERVAL.as_secs_f64();
        let total = (calls(&cluster) - before) as f64;
        // Allow one ping per server and interval, and a few lookups by the client.
        assert!(total <= 2.0 * intervals + 20.0, "{total} calls in {intervals} ping intervals");
        assert_eq!(cluster.get(client, "a"), Some("99".into()));
        cluster.quiesce_and_verify();

        let mut cluster = PbCluster::paired(Params::new(3), reliable_plan(seed));
        let client = cluster.add_client();
        let start = cluster.world.now();
        let before = calls(&cluster);
        for n in 0..500 {
            cluster.execute(client, put("a", format!("{n}")));
            let value = cluster.get(client, "a");
            assert!(value == Some(format!("{n}").into()), "{n}: {value:?}");
            cluster.run_for(Duration::from_millis(2));
        }
        let intervals =
            cluster.world.now().since(start).as_secs_f64() / PING_INTERVAL.as_secs_f64();
        let rate = (calls(&cluster) - before) as f64 / intervals / 3.0;
        assert!(rate < 2.0, "{rate} calls per server and interval");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn no_server_replies_after_last_copy_is_lost() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8205);
        let mut plan = reliable_plan(seed);
        plan.profile.delay = DurationRange::new(Duration::from_millis(1), Duration::from_millis(4));
        let mut cluster = PbCluster::with_servers_down(Params::new(3), plan, &[2, 3]);
        let client = cluster.add_client();
        for n in 0..20 {
            cluster.execute(client, put(&format!("k{n}"), vec![b'x'; 20_000]));
        }
        cluster.restart(2);
        cluster.wait_until_paired(Duration::from_secs(5));

        match seed % 3 {
            // Primary and backup crash together, then server 3 starts.
            0 => {
                cluster.crash(1);
                cluster.crash(2);
                cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(20)));
                cluster.restart(3);
            }
            // The backup takes over and crashes before server 3 starts.
            1 => {
                cluster.crash(1);
                let timeout = Duration::from_secs(1);
                cluster.wait_until(timeout, "a successor", |cluster| {
                    cluster.primary_and_backup() == (2, 0)
                });
                cluster.execute(client, put("k0", "alone"));
                cluster.crash(2);
                cluster.run_for(rng.between(Duration::ZERO, Duration::from_millis(200)));
                cluster.restart(3);
            }
            // The backup takes over and crashes during the state transfer to server 3.
            _ => {
                cluster.crash(1);
                let timeout = Duration::from_secs(1);
                cluster.wait_until(timeout, "a successor", |cluster| {
                    cluster.primary_and_backup() == (2, 0)
                });
                cluster.restart(3);
                let has_partial_state = |cluster: &PbCluster| {
                    cluster.inspect_server(3, |server| {
                        !server.state().is_complete() && server.state().len() > 3
                    })
                };
                cluster.wait_until(timeout, "a partial transfer", |cluster| {
                    has_partial_state(cluster) == Some(true)
                });
                cluster.crash(2);
            }
        }

        let others = cluster.add_clients(2);
        cluster.submit(client, get("k0"));
        cluster.submit(others[0], get("k5"));
        cluster.submit(others[1], put("k5", "invented"));
        cluster.run_for(Duration::from_secs(2));
        let is_blocked =
            cluster.is_busy(client) && cluster.is_busy(others[0]) && cluster.is_busy(others[1]);
        assert!(is_blocked, "a server replied without the data");

        // Servers that restart empty must not serve either.
        cluster.restart(1);
        cluster.restart(2);
        cluster.run_for(Duration::from_secs(2));
        let is_blocked =
            cluster.is_busy(client) && cluster.is_busy(others[0]) && cluster.is_busy(others[1]);
        assert!(is_blocked, "a server replied without the data");

        let view = cluster.world.view();
        let store = &cluster.world.system;
        assert!(store.is_data_lost(&view), "the data should be lost");
        cluster.quiesce_and_verify();
    });
}

#[test]
fn append_forwards_only_its_argument() {
    // One seed only, because the checker compares 1 MiB after every event.
    scenario_on(1, pb_pair(2), |cluster, _| {
        let client = cluster.add_client();
        cluster.execute(client, put("a", vec![b'x'; (1 << 20) - 2000]));
        let before = cluster.world.system.checker.forwarded_bytes();
        for _ in 0..100 {
            cluster.execute(client, append("a", "0123456789"));
        }
        let cost = cluster.world.system.checker.forwarded_bytes() - before;
        assert!(cost < 64 << 10, "100 appends cost {cost} bytes");

        let at_primary = cluster.get(client, "a");
        let at_backup = cluster.local_value(2, "a");
        simulator::assert_same!(at_primary, at_backup, "the backup's value differs");
        let len = at_backup.map_or(0, |value| value.len());
        assert!(len == (1 << 20) - 1000, "the value has {len} bytes");
    });
}

#[test]
fn overwritten_values_release_memory() {
    // One seed only, because the checker compares many MiB after every event.
    scenario_on(1, pb_pair(2), |cluster, _| {
        let clients = cluster.add_clients(5);
        let for_each_key =
            |cluster: &mut PbCluster, action: &dyn Fn(&str) -> history_checker::Invocation| {
                for key in 0..5 {
                    for client in &clients {
                        cluster.submit(*client, action(&format!("{client}.{key}")));
                    }
                    cluster.wait_until_idle(&clients, Duration::from_secs(10));
                }
            };

        for round in 0..3 {
            for_each_key(cluster, &|key| append(key, vec![b'a' + round; (1 << 20) / 3]));
        }
        let used_bytes = |cluster: &PbCluster, node| {
            cluster.inspect_server(node, |server| server.memory_bytes()).unwrap_or(0)
        };
        let peak = used_bytes(cluster, 1).min(used_bytes(cluster, 2));
        assert!(peak > 24 << 20, "only {peak} bytes were in use");

        for_each_key(cluster, &|key| put(key, ""));
        cluster.run_for(Duration::from_millis(200));
        let remaining = used_bytes(cluster, 1).max(used_bytes(cluster, 2));
        assert!(remaining < 2 << 20, "{remaining} bytes are left");
        let value = cluster.get(clients[4], &format!("{}.4", clients[4]));
        assert!(value == Some(Vec::new()), "the value was not overwritten");
    });
}

#[test]
fn fault_free_run_has_no_stalls_or_view_changes() {
    scenario_on(10, pb_servers(3), |cluster, seed| {
        let mut rng = Rng::new(seed).fork(0x8224);
        let clients = cluster.add_clients(4);
        cluster.wait_until_paired(Duration::from_secs(2));
        let end = cluster.world.now().plus(Duration::from_secs(30));
        while cluster.world.now() < end {
            cluster.submit_if_idle(&clients, &mut |_, number| random_action(&mut rng, 6, number));
            cluster.run_for(rng.between(Duration::from_millis(1), Duration::from_millis(100)));
        }
        cluster.wait_until_idle(&clients, Duration::from_secs(1));
        let waited = cluster.max_latency();
        assert!(waited < Duration::from_secs(1), "a client waited {waited:?}");
        let members = cluster.primary_and_backup();
        assert!(cluster.view_state().is_some_and(|state| state.view.number.0 == 2), "{members:?}");
    });
}

#[test]
fn only_current_primary_serves_requests() {
    scenario_on(10, pb_pair(3), |cluster, _| {
        let client = cluster.add_client();
        cluster.execute(client, put("a", "1"));

        let known_view = cluster.view_state().map(|state| state.view.number).unwrap_or_default();
        let refused = Reply::Client(Err(RequestError::NotPrimary(known_view)));
        let get_request = || Request::Get(Get { key: Bytes::from("a") });
        for node in [2, 3] {
            for request in [
                get_request(),
                Request::OpenSession(OpenSession { nonce: 0 }),
                command_request(1, 1, Command::Delete("a".into())),
            ] {
                let reply = cluster.call_raw(node, request);
                assert!(reply == refused, "server {node} replied {reply:?}");
            }
        }

        // Cut off from the view service, the primary does not learn that it was replaced.
        cluster.cut_link(1, 0);
        let timeout = Duration::from_secs(1);
        cluster.wait_until(timeout, "a successor", |cluster| cluster.primary_and_backup().0 == 2);
        cluster.run_for(Duration::from_millis(150));

        let before = cluster.world.system.probes.count("forward of an old view refused");
        let reply = cluster.call_raw(1, get_request());
        let interrupted = reply == Reply::Client(Err(RequestError::Interrupted));
        assert!(interrupted, "the stale primary replied {reply:?}");
        let refusals = cluster.world.system.probes.count("forward of an old view refused") - before;
        assert!(refusals == 1, "{refusals} forwards were refused");

        let known_view =
            cluster.inspect_server(2, |server| server.view().number).unwrap_or_default();
        let reply = cluster.call_raw(1, get_request());
        let is_redirected = reply == Reply::Client(Err(RequestError::NotPrimary(known_view)));
        assert!(is_redirected, "expected a redirect to view {known_view}, got {reply:?}");
    });
}

fn command_request(session: u64, seq: u64, command: Command) -> Request {
    let session = SessionId::lowest(session);
    let seq = SeqNum(seq);
    Request::Submit(Submit { session, seq, command })
}

/// Sends a command directly to `node`, without retries, and returns its response.
#[track_caller]
fn submit_raw(cluster: &mut PbCluster, node: u16, request: Request) -> Response {
    match cluster.call_raw(node, request) {
        Reply::Client(Ok(ClientReply::Applied(response))) => response,
        other => panic!("server {node} replied {other:?}"),
    }
}

fn open_session(cluster: &mut PbCluster) -> u64 {
    match cluster.call_raw(1, Request::OpenSession(OpenSession { nonce: 0 })) {
        Reply::Client(Ok(ClientReply::SessionOpened(session))) => session.number,
        other => panic!("{other:?}"),
    }
}

/// Crashes the primary and returns its successor. With odd seeds the backup is replaced first.
fn fail_over(cluster: &mut PbCluster, seed: u64) -> u16 {
    if seed % 2 == 1 {
        cluster.crash(2);
        cluster.wait_until(Duration::from_secs(3), "another backup", |cluster| {
            cluster.is_paired() && cluster.primary_and_backup() == (1, 3)
        });
    }
    cluster.crash(1);
    2 + (seed % 2) as u16
}

/// A client whose reply was lost retries at the new primary. With odd seeds that server has
/// received the session through a state transfer.
#[test]
fn sessions_survive_failover_and_state_transfer() {
    scenario_on(10, pb_pair(3), |cluster, seed| {
        let reader = cluster.add_client();

        let session = open_session(cluster);
        let key = Bytes::from("raw");
        let value = Bytes::from("old");
        submit_raw(cluster, 1, command_request(session, 1, Command::Put(key.clone(), value)));
        let delete = command_request(session, 2, Command::Delete(key));
        assert_eq!(submit_raw(cluster, 1, delete.clone()), Response::Deleted(true));

        // The append is applied, but the client gets no reply and keeps retrying.
        let retrying = cluster.add_client();
        cluster.execute(retrying, append("log", "[one]"));
        cluster.world.system.clients.all[retrying].is_dropping_replies = true;
        cluster.submit(retrying, append("log", "[two]"));
        let timeout = Duration::from_secs(1);
        cluster.wait_until(timeout, "the append", |cluster| {
            cluster.local_value(2, "log") == Some(b"[one][two]".to_vec())
        });

        let successor = fail_over(cluster, seed);
        cluster.world.system.clients.all[retrying].is_dropping_replies = false;
        cluster.wait_until_idle(&[retrying], Duration::from_secs(5));
        assert!(cluster.primary_and_backup().0 == successor, "{:?}", cluster.primary_and_backup());
        assert_eq!(cluster.get(reader, "log"), Some(b"[one][two]".to_vec()));

        // Applying the stale delete again would remove the newer value.
        submit_raw(
            cluster,
            successor,
            command_request(session, 3, Command::Put("raw".into(), "new".into())),
        );
        assert_eq!(
            cluster.call_raw(successor, delete),
            Reply::Client(Err(RequestError::StaleRequest))
        );

        let put_again = command_request(session, 3, Command::Put("raw".into(), "newer".into()));
        let retried = submit_raw(cluster, successor, put_again);
        let value = cluster.local_value(successor, "raw");
        let is_applied_once = retried == Response::Written && value == Some(b"new".to_vec());
        assert!(is_applied_once, "the retry returned {retried:?} and left {value:?}");
    });
}

#[test]
fn retry_after_failover_returns_original_response() {
    scenario_on(10, pb_pair(3), |cluster, seed| {
        let session = open_session(cluster);
        let key = Bytes::from("k");
        submit_raw(cluster, 1, command_request(session, 1, Command::Put(key.clone(), "v".into())));
        let delete = command_request(session, 2, Command::Delete(key));
        let first = submit_raw(cluster, 1, delete.clone());
        let successor = fail_over(cluster, seed);
        let timeout = Duration::from_secs(1);
        cluster.wait_until(timeout, "a successor", |cluster| {
            cluster.inspect_server(successor, |server| server.role() != ServerRole::Backup)
                == Some(true)
        });
        let retried = submit_raw(cluster, successor, delete);
        let is_equal = first == Response::Deleted(true) && retried == Response::Deleted(true);
        assert!(is_equal, "first {first:?}, then {retried:?}");
    });
}
