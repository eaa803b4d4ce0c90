//! The pinger's scheduling of joins and pings.

use std::{assert_matches, time::Duration};

use protocol::{CallId, NodeId, Time};
use viewservice::{
    BackupReport, Incarnation, JoinReply, Member, MemberAddr, PING_INTERVAL, Ping, PingReply,
    Pinger, PingerEvent, Reply, Request, RequestError, View, ViewNum,
};

fn at(millis: u64) -> Time {
    Time::ZERO.plus(Duration::from_millis(millis))
}

fn join_reply(incarnation: u64) -> Reply {
    Reply::Join(Ok(JoinReply { incarnation: Incarnation(incarnation) }))
}

/// Polls as the primary of view 3, whose backup is initialized and not lost.
fn poll(pinger: &mut Pinger, now: Time) -> Option<Request> {
    pinger.poll(now, ViewNum(3), BackupReport { is_initialized: true, is_lost: false })
}

/// Returns a pinger that received incarnation 7 at time zero.
fn joined_pinger(inherited: Vec<Incarnation>) -> Pinger {
    let mut pinger = Pinger::new(NodeId(2), "host2".to_owned(), inherited);
    assert_eq!(pinger.deadline(), Time::ZERO, "the first call is due immediately");
    assert_matches!(poll(&mut pinger, Time::ZERO), Some(Request::Join(_)));
    pinger.on_sent(CallId(1));
    assert_eq!(
        pinger.on_reply(Time::ZERO, CallId(1), join_reply(7)),
        PingerEvent::Joined(Incarnation(7))
    );
    pinger
}

#[test]
fn joins_then_pings_every_interval() {
    let mut pinger = joined_pinger(vec![Incarnation(4)]);
    for tick in 0..5 {
        let now = at(100 * tick);
        assert!(pinger.deadline() <= now, "a ping is due");

        let member = Member { node: NodeId(2), incarnation: Incarnation(7) };
        let server = MemberAddr { member, addr: "host2".to_owned() };
        let inherited = vec![Incarnation(4)];
        let view = ViewNum(3);
        let expected =
            Ping { server, view, is_backup_initialized: true, inherited, is_backup_lost: false };
        assert_eq!(poll(&mut pinger, now), Some(Request::Ping(expected)));
        let call = CallId(10 + tick);
        pinger.on_sent(call);

        assert_eq!(poll(&mut pinger, now), None, "one call at a time");
        assert_eq!(pinger.deadline(), now.plus(PING_INTERVAL));

        let reply = Reply::Ping(Ok(PingReply { view: View::default() }));
        assert_eq!(
            pinger.on_reply(at(100 * tick + 3), call, reply),
            PingerEvent::View(View::default())
        );
        assert_eq!(pinger.deadline(), now.plus(PING_INTERVAL), "a reply triggers no ping");
        assert_eq!(poll(&mut pinger, at(100 * tick + 99)), None);
    }
}

#[test]
fn late_reply_to_expired_call_still_delivers_view() {
    let mut pinger = joined_pinger(Vec::new());
    assert!(poll(&mut pinger, at(0)).is_some());
    pinger.on_sent(CallId(2));
    assert_eq!(poll(&mut pinger, at(99)), None);
    assert!(poll(&mut pinger, at(100)).is_some(), "the first call has expired");
    pinger.on_sent(CallId(3));
    let view = View { number: ViewNum(9), ..View::default() };
    let late = Reply::Ping(Ok(PingReply { view: view.clone() }));
    assert_eq!(pinger.on_reply(at(150), CallId(2), late), PingerEvent::View(view));
    assert_eq!(poll(&mut pinger, at(150)), None, "the second call is still in flight");
    pinger.on_failed(at(160), CallId(3));
    assert_eq!(poll(&mut pinger, at(160)), None, "a failed call is not retried immediately");
    assert!(poll(&mut pinger, at(200)).is_some());
}

#[test]
fn ping_soon_waits_only_for_call_in_flight() {
    let mut pinger = joined_pinger(Vec::new());
    assert!(poll(&mut pinger, at(0)).is_some());
    pinger.on_sent(CallId(2));
    pinger.ping_soon();
    assert_eq!(poll(&mut pinger, at(10)), None, "a call is in flight");
    let reply = Reply::Ping(Ok(PingReply { view: View::default() }));
    pinger.on_reply(at(11), CallId(2), reply.clone());
    assert_eq!(pinger.deadline(), Time::ZERO);
    assert!(poll(&mut pinger, at(11)).is_some());
    pinger.on_sent(CallId(3));
    pinger.on_reply(at(12), CallId(3), reply);
    pinger.ping_soon();
    assert!(poll(&mut pinger, at(13)).is_some(), "no call is in flight");
    assert_eq!(pinger.deadline(), at(113));
}

#[test]
fn only_first_join_reply_sets_incarnation() {
    let mut pinger = Pinger::new(NodeId(2), "host2".to_owned(), Vec::new());
    assert!(poll(&mut pinger, at(0)).is_some());
    pinger.on_sent(CallId(1));
    assert!(poll(&mut pinger, at(100)).is_some());
    pinger.on_sent(CallId(2));

    assert_eq!(
        pinger.on_reply(at(101), CallId(1), join_reply(5)),
        PingerEvent::Joined(Incarnation(5))
    );
    assert_eq!(
        pinger.on_reply(at(102), CallId(2), join_reply(6)),
        PingerEvent::Ignored,
        "incarnation 6 stays unused"
    );
    assert_eq!(pinger.member().map(|member| member.incarnation), Some(Incarnation(5)));

    let in_use = Reply::Join(Err(RequestError::NodeIdInUse));
    assert_eq!(pinger.on_reply(at(103), CallId(9), in_use.clone()), PingerEvent::Ignored);

    let mut rejected = Pinger::new(NodeId(2), "host2".to_owned(), Vec::new());
    assert!(poll(&mut rejected, at(0)).is_some());
    rejected.on_sent(CallId(1));
    assert_eq!(
        rejected.on_reply(at(1), CallId(1), in_use),
        PingerEvent::Error(RequestError::NodeIdInUse)
    );
    assert_matches!(poll(&mut rejected, at(100)), Some(Request::Join(_)), "the join is retried");
}

#[test]
fn view_member_stops_reporting_inherited_incarnations() {
    let mut pinger = joined_pinger(vec![Incarnation(4)]);
    let member = pinger.member().expect("joined");
    let server = MemberAddr { member, addr: "host2".to_owned() };
    let inherited = |pinger: &mut Pinger, now: Time| match poll(pinger, now) {
        Some(Request::Ping(ping)) => ping.inherited,
        other => panic!("{other:?}"),
    };
    assert_eq!(inherited(&mut pinger, at(0)), [Incarnation(4)]);
    pinger.on_sent(CallId(2));
    pinger.on_reply(at(1), CallId(2), Reply::Ping(Ok(PingReply { view: View::default() })));
    assert_eq!(inherited(&mut pinger, at(100)), [Incarnation(4)], "still idle");
    pinger.on_sent(CallId(3));
    let view = View { number: ViewNum(5), primary: Some(server), backup: None };
    pinger.on_reply(at(101), CallId(3), Reply::Ping(Ok(PingReply { view })));
    assert_eq!(inherited(&mut pinger, at(200)), []);
}

#[test]
fn server_joins_again_if_it_is_offered_one_of_its_earlier_incarnations() {
    let mut pinger = Pinger::new(NodeId(2), "host2".to_owned(), vec![Incarnation(3)]);
    for (offered, event) in [(3, PingerEvent::Ignored), (4, PingerEvent::Joined(Incarnation(4)))] {
        assert_matches!(poll(&mut pinger, Time::ZERO), Some(Request::Join(_)));
        pinger.on_sent(CallId(offered));
        assert_eq!(pinger.on_reply(Time::ZERO, CallId(offered), join_reply(offered)), event);
    }
}
