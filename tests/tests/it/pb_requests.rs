//! What single requests come to, at whichever server they come to, and however often.

use std::time::Duration;

use bytes::Bytes;
use pbservice::{
    Answer, Change, Done, Duty, Refused, Reply, Request, RequestNo, SessionId,
    message::{Get, Open, Submit},
};

use crate::{
    pb::{Shape, scene::Scene},
    scene::{append, calm, put, scenario},
};

#[test]
fn only_the_primary_answers_and_a_stale_one_finds_out() {
    scenario(10, |seed| {
        let mut scene = Scene::one_and_two(Shape::plain(3), calm(seed));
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
        scene.end();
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
    scenario(10, |seed| {
        let mut scene = Scene::one_and_two(Shape::plain(3), calm(seed));
        let other = scene.client();
        let session = open_session(&mut scene);
        let (key, value) = (Bytes::from("raw"), Bytes::from("old"));
        done(&mut scene, 1, submit(session, 1, Change::Put(key.clone(), value)));
        let delete = submit(session, 2, Change::Delete(key));
        assert_eq!(done(&mut scene, 1, delete.clone()), Done::Deleted(true));
        // A client that hears nothing goes on asking, and its append is done all the while.
        let deaf = scene.client();
        scene.ask(deaf, append("log", "[one]"));
        scene.world.subject.clients.all[deaf].is_deaf = true;
        scene.begin(deaf, append("log", "[two]"));
        let limit = Duration::from_secs(1);
        scene.until(limit, "done", |scene| scene.held(2, "log") == Some(b"[one][two]".to_vec()));
        let successor = fail_over(&mut scene, seed);
        scene.world.subject.clients.all[deaf].is_deaf = false;
        scene.finish(&[deaf], Duration::from_secs(5));
        assert!(scene.members().0 == successor, "{:?}", scene.members());
        assert_eq!(scene.get(other, "log"), Some(b"[one][two]".to_vec()));
        // Done again, the delete would take what somebody else has put there since.
        done(&mut scene, successor, submit(session, 3, Change::Put("raw".into(), "new".into())));
        assert_eq!(scene.ask_raw(successor, delete), Reply::Client(Err(Refused::Late)));
        let put_again = submit(session, 3, Change::Put("raw".into(), "newer".into()));
        let again = done(&mut scene, successor, put_again);
        let seen = scene.held(successor, "raw");
        let once = again == Done::Written && seen == Some(b"new".to_vec());
        assert!(once, "{again:?}, and there is {seen:?}");
        scene.end();
    });
}

/// The same result for a request that is repeated at the successor, not only the same effect.
#[test]
fn a_repeated_request_has_its_first_result() {
    scenario(10, |seed| {
        let mut scene = Scene::one_and_two(Shape::plain(3), calm(seed));
        let session = open_session(&mut scene);
        let key = Bytes::from("k");
        done(&mut scene, 1, submit(session, 1, Change::Put(key.clone(), "v".into())));
        let delete = submit(session, 2, Change::Delete(key));
        let first = done(&mut scene, 1, delete.clone());
        let successor = fail_over(&mut scene, seed);
        let limit = Duration::from_secs(1);
        scene.until(limit, "a successor", |scene| {
            scene.server(successor, |it| matches!(it.duty(), Duty::Alone | Duty::Installing))
                == Some(true)
        });
        let again = done(&mut scene, successor, delete);
        let same = (first, again) == (Done::Deleted(true), Done::Deleted(true));
        assert!(same, "first {first:?}, then {again:?}");
        scene.end();
    });
}
