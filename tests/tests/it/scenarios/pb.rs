//! The primary/backup store: requests, retries, traffic and memory.

use std::time::Duration;

use bytes::Bytes;
use pbservice::{
    Answer, Change, Done, Duty, Refused, Reply, Request, RequestNo, SessionId,
    message::{Get, Open, Submit},
};
use protocol::Rng;
use viewservice::PING_INTERVAL;

use super::{pb_pair, pb_servers, scenario_on};
use crate::{
    pb::{Shape, scene::Scene},
    scene::{append, calm, get, put, random_action, scenario},
};

#[test]
fn one_server_serves() {
    scenario_on(10, pb_servers(1), |scene, _| {
        let client = scene.client();
        let limit = Duration::from_secs(1);
        scene.until(limit, "a primary", |scene| scene.members() == (1, 0));
        for key in ["a", "b", "c"] {
            scene.ask(client, put(key, format!("1{key}")));
        }
        scene.ask(client, append("a", "+"));
        scene.ask(client, append("new", "begun"));
        scene.ask(client, put("b", "2b"));
        for (key, wanted) in [("a", "1a+"), ("b", "2b"), ("c", "1c"), ("new", "begun")] {
            let seen = scene.get(client, key);
            assert!(seen == Some(wanted.into()), "{key}: {seen:?}");
        }
        let absent = scene.get(client, "nobody wrote this");
        assert!(absent.is_none(), "{absent:?}");
    });
}

#[test]
fn a_second_server_becomes_backup_while_the_first_serves() {
    scenario(10, |seed| {
        let mut plan = calm(seed);
        // Slow enough that somebody is served while the state is on its way.
        plan.climate.delay = (Duration::from_millis(1), Duration::from_millis(4));
        let mut scene = Scene::with(Shape::plain(2), plan, &[2]);
        let clients = scene.clients(4);
        for n in 0..30 {
            let client = clients[n % 4];
            scene.begin(client, put(&format!("large{n}"), vec![b'x'; 20_000]));
            scene.finish(&[client], Duration::from_secs(5));
        }
        scene.pass(Duration::from_millis(7 * (seed % 20)));
        scene.restart(2);
        let begun = scene.world.now();
        let mut meanwhile = 0;
        while !scene.is_paired() {
            let slow = scene.world.now().since(begun) > PING_INTERVAL * 10;
            assert!(!slow, "no backup after ten intervals");
            let before = scene.history().len();
            let installing = scene.server(1, |server| server.duty()) == Some(Duty::Installing);
            scene.keep_busy(&clients, &mut |_, number| {
                append(["large3", "large25", "log"][number as usize % 3], format!("[{number}]"))
            });
            scene.pass(Duration::from_millis(1));
            if installing {
                meanwhile += scene.history().len() - before;
            }
        }
        assert!(meanwhile > 0, "nobody was served during the transfer");
        scene.finish(&clients, Duration::from_secs(1));
        scene.ask(clients[0], put("after", "1"));
        let seen = scene.get(clients[0], "log");
        assert!(seen.is_some(), "the log is empty");
        let held = scene.held(2, "after");
        assert!(held == Some(b"1".to_vec()), "the backup has {held:?}");
        scene.end();
    });
}

#[test]
fn the_view_service_is_hardly_asked() {
    scenario(10, |seed| {
        let mut scene = Scene::one_and_two(Shape::plain(2), calm(seed));
        let client = scene.client();
        let calls = |scene: &Scene| scene.world.subject.views_asked;
        let (begun, before) = (scene.world.now(), calls(&scene));
        for n in 0..100 {
            scene.ask(client, put("a", format!("{n}")));
        }
        let intervals = scene.world.now().since(begun).as_secs_f64() / PING_INTERVAL.as_secs_f64();
        let made = (calls(&scene) - before) as f64;
        assert!(made <= 2.0 * intervals + 20.0, "{made} in {intervals}");
        assert_eq!(scene.get(client, "a"), Some("99".into()));
        scene.end();

        let mut scene = Scene::one_and_two(Shape::plain(3), calm(seed));
        let client = scene.client();
        let (begun, before) = (scene.world.now(), calls(&scene));
        for n in 0..500 {
            scene.ask(client, put("a", format!("{n}")));
            let seen = scene.get(client, "a");
            assert!(seen == Some(format!("{n}").into()), "{n}: {seen:?}");
            scene.pass(Duration::from_millis(2));
        }
        let intervals = scene.world.now().since(begun).as_secs_f64() / PING_INTERVAL.as_secs_f64();
        let each = (calls(&scene) - before) as f64 / intervals / 3.0;
        assert!(each < 2.0, "{each} calls per server and interval");
        scene.end();
    });
}

#[test]
fn nobody_answers_when_the_last_data_is_gone() {
    scenario(10, |seed| {
        let mut rng = Rng::new(seed).fork(0x8205);
        let mut plan = calm(seed);
        plan.climate.delay = (Duration::from_millis(1), Duration::from_millis(4));
        let mut scene = Scene::with(Shape::plain(3), plan, &[2, 3]);
        let client = scene.client();
        for n in 0..20 {
            scene.ask(client, put(&format!("k{n}"), vec![b'x'; 20_000]));
        }
        scene.restart(2);
        scene.paired(Duration::from_secs(5));
        match seed % 3 {
            // Both at once, and the third is started then.
            0 => {
                scene.crash(1);
                scene.crash(2);
                scene.pass(rng.between(Duration::ZERO, Duration::from_millis(20)));
                scene.restart(3);
            }
            // One after the other; the third is started when the second dies, or a little later.
            1 => {
                scene.crash(1);
                let limit = Duration::from_secs(1);
                scene.until(limit, "a successor", |scene| scene.members() == (2, 0));
                scene.ask(client, put("k0", "alone"));
                scene.crash(2);
                scene.pass(rng.between(Duration::ZERO, Duration::from_millis(200)));
                scene.restart(3);
            }
            // The third has a part of the state already.
            _ => {
                scene.crash(1);
                let limit = Duration::from_secs(1);
                scene.until(limit, "a successor", |scene| scene.members() == (2, 0));
                scene.restart(3);
                let part = |scene: &Scene| {
                    scene.server(3, |it| !it.state().is_whole() && it.state().len() > 3)
                };
                scene.until(limit, "a part", |scene| part(scene) == Some(true));
                scene.crash(2);
            }
        }
        let others = scene.clients(2);
        scene.begin(client, get("k0"));
        scene.begin(others[0], get("k5"));
        scene.begin(others[1], put("k5", "invented"));
        scene.pass(Duration::from_secs(2));
        let blocked = scene.busy(client) && scene.busy(others[0]) && scene.busy(others[1]);
        assert!(blocked, "somebody answered without the data");
        // Nor when the others come back empty.
        scene.restart(1);
        scene.restart(2);
        scene.pass(Duration::from_secs(2));
        let blocked = scene.busy(client) && scene.busy(others[0]) && scene.busy(others[1]);
        assert!(blocked, "somebody answered without the data");
        let (view, subject) = (scene.world.view(), &scene.world.subject);
        assert!(subject.lost(&view), "the data should be lost");
        scene.end();
    });
}

#[test]
fn an_append_travels_and_not_the_value() {
    // A handful of seeds: a megabyte is looked at after every event.
    scenario_on(1, pb_pair(2), |scene, _| {
        let client = scene.client();
        scene.ask(client, put("a", vec![b'x'; (1 << 20) - 2000]));
        let before = scene.world.subject.watch.forwarded_bytes();
        for _ in 0..100 {
            scene.ask(client, append("a", "0123456789"));
        }
        let cost = scene.world.subject.watch.forwarded_bytes() - before;
        assert!(cost < 64 << 10, "100 appends cost {cost} bytes");
        let both = (scene.get(client, "a"), scene.held(2, "a"));
        assert!(both.0 == both.1, "the backup has another value");
        let whole = both.1.map_or(0, |value| value.len());
        assert!(whole == (1 << 20) - 1000, "{whole} bytes are there");
    });
}

#[test]
fn memory_comes_back() {
    // A handful of seeds: many megabytes are compared after every event.
    scenario_on(1, pb_pair(2), |scene, _| {
        let clients = scene.clients(5);
        let each = |scene: &mut Scene, value: &dyn Fn(&str) -> histcheck::Action| {
            for key in 0..5 {
                for client in &clients {
                    scene.begin(*client, value(&format!("{client}.{key}")));
                }
                scene.finish(&clients, Duration::from_secs(10));
            }
        };
        for round in 0..3 {
            each(scene, &|key| append(key, vec![b'a' + round; (1 << 20) / 3]));
        }
        let held = |scene: &Scene, node| scene.server(node, |it| it.held_bytes()).unwrap_or(0);
        let most = held(scene, 1).min(held(scene, 2));
        assert!(most > 24 << 20, "only {most} bytes were there");
        each(scene, &|key| put(key, ""));
        scene.pass(Duration::from_millis(200));
        let left = held(scene, 1).max(held(scene, 2));
        assert!(left < 2 << 20, "{left} bytes are left");
        let seen = scene.get(clients[4], &format!("{}.4", clients[4]));
        assert!(seen == Some(Vec::new()), "somebody's value is left");
    });
}

#[test]
fn nobody_waits_on_a_quiet_day() {
    scenario_on(10, pb_servers(3), |scene, seed| {
        let mut rng = Rng::new(seed).fork(0x8224);
        let clients = scene.clients(4);
        scene.paired(Duration::from_secs(2));
        let end = scene.world.now().plus(Duration::from_secs(30));
        while scene.world.now() < end {
            scene.keep_busy(&clients, &mut |_, number| random_action(&mut rng, 6, number));
            scene.pass(rng.between(Duration::from_millis(1), Duration::from_millis(100)));
        }
        scene.finish(&clients, Duration::from_secs(1));
        let waited = scene.longest_wait();
        assert!(waited < Duration::from_secs(1), "somebody waited {waited:?}");
        let seen = scene.members();
        assert!(scene.safety().is_some_and(|it| it.view.number.0 == 2), "{seen:?}");
    });
}

#[test]
fn only_the_primary_answers_and_a_stale_one_finds_out() {
    scenario_on(10, pb_pair(3), |scene, _| {
        let client = scene.client();
        scene.ask(client, put("a", "1"));
        let known = scene.safety().map(|safety| safety.view.number).unwrap_or_default();
        let refused = Reply::Client(Err(Refused::NotPrimary(known)));
        let ask = || Request::Get(Get { key: Bytes::from("a") });
        for node in [2, 3] {
            for request in [ask(), Request::Open(Open), submit(1, 1, Change::Delete("a".into()))] {
                let heard = scene.ask_raw(node, request);
                assert!(heard == refused, "server {node} says {heard:?}");
            }
        }
        // Cut from the view service only, the primary does not know that it is none any more.
        scene.cut(1, 0);
        let limit = Duration::from_secs(1);
        scene.until(limit, "a successor", |scene| scene.members().0 == 2);
        scene.pass(Duration::from_millis(150));
        let before = scene.world.subject.rare.count("forward of an old view refused");
        let heard = scene.ask_raw(1, ask());
        let interrupted = heard == Reply::Client(Err(Refused::Interrupted));
        assert!(interrupted, "the stale primary says {heard:?}");
        let refusals = scene.world.subject.rare.count("forward of an old view refused") - before;
        assert!(refusals == 1, "{refusals} forwards were refused");
        let known = scene.server(2, |server| server.view().number).unwrap_or_default();
        let heard = scene.ask_raw(1, ask());
        let told = heard == Reply::Client(Err(Refused::NotPrimary(known)));
        assert!(told, "then it says {heard:?}, and {known} is known");
    });
}

fn submit(session: u64, number: u64, change: Change) -> Request {
    let (session, number) = (SessionId(session), RequestNo(number));
    Request::Submit(Submit { session, number, change })
}

/// Asks `node` for a change as it is, and what came of it.
fn done(scene: &mut Scene, node: u16, request: Request) -> Done {
    match scene.ask_raw(node, request) {
        Reply::Client(Ok(Answer::Done(done))) => done,
        other => panic!("server {node} says {other:?}"),
    }
}

fn open_session(scene: &mut Scene) -> u64 {
    match scene.ask_raw(1, Request::Open(Open)) {
        Reply::Client(Ok(Answer::Opened(SessionId(session)))) => session,
        other => panic!("{other:?}"),
    }
}

/// Crashes the primary and returns its successor. With odd seeds the backup is replaced first.
fn fail_over(scene: &mut Scene, seed: u64) -> u16 {
    if seed % 2 == 1 {
        scene.crash(2);
        scene.until(Duration::from_secs(3), "another backup", |scene| {
            scene.is_paired() && scene.members() == (1, 3)
        });
    }
    scene.crash(1);
    2 + (seed % 2) as u16
}

/// The first answer is lost. With even seeds the primary dies, and the same request comes to its
/// backup; with odd ones the backup dies first and another gets the state, then the primary dies.
#[test]
fn the_table_of_requests_follows_the_data() {
    scenario_on(10, pb_pair(3), |scene, seed| {
        let other = scene.client();
        let session = open_session(scene);
        let (key, value) = (Bytes::from("raw"), Bytes::from("old"));
        done(scene, 1, submit(session, 1, Change::Put(key.clone(), value)));
        let delete = submit(session, 2, Change::Delete(key));
        assert_eq!(done(scene, 1, delete.clone()), Done::Deleted(true));
        // A client that hears nothing goes on asking, and its append is done all the while.
        let deaf = scene.client();
        scene.ask(deaf, append("log", "[one]"));
        scene.world.subject.clients.all[deaf].is_deaf = true;
        scene.begin(deaf, append("log", "[two]"));
        let limit = Duration::from_secs(1);
        scene.until(limit, "done", |scene| scene.held(2, "log") == Some(b"[one][two]".to_vec()));
        let successor = fail_over(scene, seed);
        scene.world.subject.clients.all[deaf].is_deaf = false;
        scene.finish(&[deaf], Duration::from_secs(5));
        assert!(scene.members().0 == successor, "{:?}", scene.members());
        assert_eq!(scene.get(other, "log"), Some(b"[one][two]".to_vec()));
        // Done again, the delete would take what somebody else has put there since.
        done(scene, successor, submit(session, 3, Change::Put("raw".into(), "new".into())));
        assert_eq!(scene.ask_raw(successor, delete), Reply::Client(Err(Refused::Late)));
        let put_again = submit(session, 3, Change::Put("raw".into(), "newer".into()));
        let again = done(scene, successor, put_again);
        let seen = scene.held(successor, "raw");
        let once = again == Done::Written && seen == Some(b"new".to_vec());
        assert!(once, "{again:?}, and there is {seen:?}");
    });
}

/// The same result for a request that is repeated at the successor, not only the same effect.
#[test]
fn a_repeated_request_has_its_first_result() {
    scenario_on(10, pb_pair(3), |scene, seed| {
        let session = open_session(scene);
        let key = Bytes::from("k");
        done(scene, 1, submit(session, 1, Change::Put(key.clone(), "v".into())));
        let delete = submit(session, 2, Change::Delete(key));
        let first = done(scene, 1, delete.clone());
        let successor = fail_over(scene, seed);
        let limit = Duration::from_secs(1);
        scene.until(limit, "a successor", |scene| {
            scene.server(successor, |it| matches!(it.duty(), Duty::Alone | Duty::Installing))
                == Some(true)
        });
        let again = done(scene, successor, delete);
        let same = (first, again) == (Done::Deleted(true), Done::Deleted(true));
        assert!(same, "first {first:?}, then {again:?}");
    });
}
