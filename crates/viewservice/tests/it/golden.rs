//! The bytes of records and of messages: written by one version, read by another.

use std::time::Duration;

use protocol::record::{decode, encode};
use protocol::{NodeId, Rng};
use sim::golden::Golden;
use viewservice::{
    Incarnation, Join, Joined, Member, Ping, Pong, Record, Refused, Reply, Request, Role, Safety,
    Server, ServerStatus, Status, Stuck, View, ViewNum,
};

pub(crate) const REFUSALS: [Refused; 6] = [
    Refused::Unproven,
    Refused::Superseded { by: Incarnation(300) },
    Refused::Unknown,
    Refused::Taken,
    Refused::TooMany,
    Refused::TooLong,
];

fn server(node: u16, incarnation: u64) -> Server {
    let member = Member { node: NodeId(node), incarnation: Incarnation(incarnation) };
    Server { member, addr: format!("host{node}:4000") }
}

fn view() -> View {
    View { number: ViewNum(300), primary: Some(server(1, 7)), backup: Some(server(2, 70_000)) }
}

fn alone() -> View {
    View { number: ViewNum(1), primary: Some(server(1, 7)), backup: None }
}

#[test]
fn golden_bytes_of_every_record() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/records.txt");
    golden.about("a version byte, then the record");
    let whole =
        Safety { issued: Incarnation(70_000), view: view(), adopted: true, acknowledged: false };
    let values = [
        Record::Issued(Incarnation(7)),
        Record::Viewed(alone()),
        Record::Viewed(view()),
        Record::Acked { view: ViewNum(300), acknowledged: false },
        Record::Acked { view: ViewNum(300), acknowledged: true },
        Record::Checkpoint(Safety::default()),
        Record::Checkpoint(whole),
    ];
    let variants = sim::variants!(Record:
        "issued" => Record::Issued(_),
        "viewed" => Record::Viewed(_),
        "acked" => Record::Acked { .. },
        "checkpoint" => Record::Checkpoint(_),
    );
    let bytes_of = |record: &Record| {
        let mut bytes = Vec::new();
        encode(record, &mut bytes);
        bytes
    };
    golden
        .hold_all(&values, variants, bytes_of, |bytes| decode::<Record>(bytes).expect("a record"));
    golden.end();
    for record in &values {
        let mut bytes = bytes_of(record);
        for end in 0..bytes.len() {
            assert!(
                decode::<Record>(&bytes[..end]).is_err(),
                "{end} bytes of {record:?} mean something"
            );
        }
        bytes[0] += 1;
        let error = decode::<Record>(&bytes).expect_err("another version").to_string();
        assert!(error.contains("version 2"), "{error}");
    }
}

/// Spoilt bytes mean something else or nothing; they never hurt, and what they mean has one form.
#[test]
fn spoilt_records_are_read_or_refused() {
    let mut rng = Rng::new(8117);
    let mut sound = Vec::new();
    encode(&Record::Viewed(view()), &mut sound);
    let mut meant = 0;
    for _ in 0..100_000 {
        let mut bytes = sound.clone();
        for _ in 0..=rng.below(3) {
            let at = rng.below(bytes.len() as u64) as usize;
            bytes[at] = rng.next_u64() as u8;
        }
        if rng.chance(100) {
            bytes.truncate(rng.range(1, bytes.len() as u64) as usize);
        }
        if let Ok(record) = decode::<Record>(&bytes) {
            let mut again = Vec::new();
            encode(&record, &mut again);
            assert_eq!(decode::<Record>(&again).expect("its own bytes"), record);
            meant += 1;
        }
    }
    assert!(meant > 1_000, "most changes of a letter in an address mean another address");
}

#[test]
fn golden_bytes_of_every_message() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/calls.txt");
    let quiet = Ping {
        server: server(2, 70_000),
        view: ViewNum(0),
        installed: false,
        heir: Vec::new(),
        lost_backup: false,
    };
    let full = Ping {
        view: ViewNum(300),
        installed: true,
        heir: vec![Incarnation(3), Incarnation(400)],
        lost_backup: true,
        ..quiet.clone()
    };
    golden.about("requests");
    let requests = [
        Request::Join(Join { node: NodeId(2) }),
        Request::Ping(quiet),
        Request::Ping(full),
        Request::Get,
        Request::Status,
    ];
    let variants = sim::variants!(Request:
        "join" => Request::Join(_),
        "ping" => Request::Ping(_),
        "get" => Request::Get,
        "status" => Request::Status,
    );
    golden.hold_messages(&requests, variants);
    golden.about("replies");
    let variants = sim::variants!(Reply:
        "joined" => Reply::Joined(Ok(_)),
        "not joined" => Reply::Joined(Err(_)),
        "pong" => Reply::Pong(Ok(_)),
        "no pong" => Reply::Pong(Err(_)),
        "view" => Reply::View(_),
        "world" => Reply::Status(_),
    );
    golden.hold_messages(&replies(), variants);
    golden.end();
}

fn status(stuck: Option<Stuck>) -> Reply {
    let silent = Duration::from_millis(1_500);
    let heard = ServerStatus {
        server: server(1, 7),
        silent,
        pinged: Some(ViewNum(300)),
        role: Role::Primary,
    };
    let unheard =
        ServerStatus { server: server(2, 70_000), silent, pinged: None, role: Role::Backup };
    let idle = ServerStatus { server: server(3, 9), silent, pinged: None, role: Role::Idle };
    Reply::Status(Status {
        view: view(),
        adopted: true,
        acknowledged: true,
        since: Duration::new(3, 5),
        issued: Incarnation(70_001),
        servers: vec![heard, unheard, idle],
        stuck,
    })
}

fn replies() -> Vec<Reply> {
    let (view_num, primary) = (ViewNum(300), server(1, 7));
    let unacknowledged =
        Stuck::Unacknowledged { view: view_num, primary: primary.clone(), empty: true };
    let deserted =
        Stuck::Deserted { view: view_num, primary, backup: Some(server(2, 9)), empty: false };
    let mut replies = vec![
        Reply::Joined(Ok(Joined { incarnation: Incarnation(300) })),
        Reply::Joined(Err(Refused::Taken)),
        Reply::Pong(Ok(Pong { view: view() })),
    ];
    replies.extend(REFUSALS.map(|refused| Reply::Pong(Err(refused))));
    replies.push(Reply::View(alone()));
    replies.extend([None, Some(Stuck::Nobody), Some(unacknowledged), Some(deserted)].map(status));
    replies
}
