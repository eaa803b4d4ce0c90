//! Golden bytes of records and messages, which must stay compatible across versions.

use std::time::Duration;

use protocol::record::{decode, encode};
use protocol::{NodeId, Rng};
use simulator::Golden;
use viewservice::{
    Incarnation, Join, JoinReply, Member, MemberAddr, Outage, Ping, PingReply, Record, Reply,
    Request, RequestError, ServerStatus, Status, View, ViewNum, ViewRole, ViewState,
};

pub(crate) const REQUEST_ERRORS: [RequestError; 6] = [
    RequestError::NodeMismatch,
    RequestError::Superseded { by: Incarnation(300) },
    RequestError::NeverIssued,
    RequestError::NodeIdInUse,
    RequestError::TooManyServers,
    RequestError::TooLarge,
];

fn server(node: u16, incarnation: u64) -> MemberAddr {
    let member = Member { node: NodeId(node), incarnation: Incarnation(incarnation) };
    MemberAddr { member, addr: format!("host{node}:4000") }
}

fn view() -> View {
    View { number: ViewNum(300), primary: Some(server(1, 7)), backup: Some(server(2, 70_000)) }
}

fn view_without_backup() -> View {
    View { number: ViewNum(1), primary: Some(server(1, 7)), backup: None }
}

#[test]
fn golden_bytes_of_every_record() {
    let mut golden = Golden::new("tests/golden/records.txt");
    golden.section("a version byte, then the record");
    let state = ViewState {
        last_incarnation: Incarnation(70_000),
        view: view(),
        is_adopted: true,
        is_acknowledged: false,
    };
    let values = [
        Record::IncarnationIssued(Incarnation(7)),
        Record::NewView(view_without_backup()),
        Record::NewView(view()),
        Record::ViewAdopted { view: ViewNum(300), is_acknowledged: false },
        Record::ViewAdopted { view: ViewNum(300), is_acknowledged: true },
        Record::Checkpoint(ViewState::default()),
        Record::Checkpoint(state),
    ];
    let variants = simulator::variants!(Record:
        "incarnation issued" => Record::IncarnationIssued(_),
        "new view" => Record::NewView(_),
        "view adopted" => Record::ViewAdopted { .. },
        "checkpoint" => Record::Checkpoint(_),
    );
    let bytes_of = |record: &Record| {
        let mut bytes = Vec::new();
        encode(record, &mut bytes);
        bytes
    };
    golden.add_all(&values, variants, bytes_of, |bytes| decode::<Record>(bytes).expect("a record"));

    for record in &values {
        let mut bytes = bytes_of(record);
        for end in 0..bytes.len() {
            assert!(
                decode::<Record>(&bytes[..end]).is_err(),
                "a {end}-byte prefix of {record:?} was decoded"
            );
        }

        bytes[0] += 1;
        let error = decode::<Record>(&bytes).expect_err("another version").to_string();
        assert!(error.contains("a record of version 6"), "{error}");
    }
    golden.finish();
}

#[test]
fn corrupt_records_round_trip_or_fail_to_decode() {
    let mut rng = Rng::new(8117);
    let mut valid = Vec::new();
    encode(&Record::NewView(view()), &mut valid);
    let mut decoded = 0;

    for _ in 0..100_000 {
        let mut bytes = valid.clone();
        for _ in 0..=rng.below(3) {
            let index = rng.below(bytes.len() as u64) as usize;
            bytes[index] = rng.next_u64() as u8;
        }
        if rng.chance(100) {
            bytes.truncate(rng.range(1, bytes.len() as u64) as usize);
        }

        if let Ok(record) = decode::<Record>(&bytes) {
            let mut reencoded = Vec::new();
            encode(&record, &mut reencoded);
            assert_eq!(decode::<Record>(&reencoded).expect("round trip"), record);
            decoded += 1;
        }
    }
    assert!(decoded > 1_000, "too few corrupt records decoded to test the round trip");
}

#[test]
fn golden_bytes_of_every_message() {
    let mut golden = Golden::new("tests/golden/calls.txt");
    let minimal = Ping {
        server: server(2, 70_000),
        view: ViewNum(0),
        is_backup_initialized: false,
        inherited: Vec::new(),
        is_backup_lost: false,
    };
    let full = Ping {
        view: ViewNum(300),
        is_backup_initialized: true,
        inherited: vec![Incarnation(3), Incarnation(400)],
        is_backup_lost: true,
        ..minimal.clone()
    };

    golden.section("requests");
    let requests = [
        Request::Join(Join { node: NodeId(2) }),
        Request::Ping(minimal),
        Request::Ping(full),
        Request::Get,
        Request::Status,
    ];
    let variants = simulator::variants!(Request:
        "join" => Request::Join(_),
        "ping" => Request::Ping(_),
        "get" => Request::Get,
        "status" => Request::Status,
    );
    golden.add_messages(&requests, variants);

    golden.section("replies");
    let variants = simulator::variants!(Reply:
        "join reply" => Reply::Join(Ok(_)),
        "join error" => Reply::Join(Err(_)),
        "ping reply" => Reply::Ping(Ok(_)),
        "ping error" => Reply::Ping(Err(_)),
        "view" => Reply::View(_),
        "status reply" => Reply::Status(_),
    );
    golden.add_messages(&replies(), variants);
    golden.finish();
}

fn status(outage: Option<Outage>) -> Reply {
    let since_last_ping = Duration::from_millis(1_500);
    let primary = ServerStatus {
        server: server(1, 7),
        since_last_ping,
        reported_view: Some(ViewNum(300)),
        role: ViewRole::Primary,
    };
    let backup = ServerStatus {
        server: server(2, 70_000),
        since_last_ping,
        reported_view: None,
        role: ViewRole::Backup,
    };
    let idle = ServerStatus {
        server: server(3, 9),
        since_last_ping,
        reported_view: None,
        role: ViewRole::Idle,
    };

    Reply::Status(Status {
        view: view(),
        is_adopted: true,
        is_acknowledged: true,
        view_age: Duration::new(3, 5),
        last_incarnation: Incarnation(70_001),
        servers: vec![primary, backup, idle],
        outage,
    })
}

fn replies() -> Vec<Reply> {
    let view_num = ViewNum(300);
    let primary = server(1, 7);
    let unacknowledged =
        Outage::Unacknowledged { view: view_num, primary: primary.clone(), has_lost_state: true };
    let no_live_backup = Outage::NoLiveBackup {
        view: view_num,
        primary,
        backup: Some(server(2, 9)),
        has_lost_state: false,
    };

    let mut replies = vec![
        Reply::Join(Ok(JoinReply { incarnation: Incarnation(300) })),
        Reply::Join(Err(RequestError::NodeIdInUse)),
        Reply::Ping(Ok(PingReply { view: view() })),
    ];
    replies.extend(REQUEST_ERRORS.map(|error| Reply::Ping(Err(error))));
    replies.push(Reply::View(view_without_backup()));
    replies.extend(
        [None, Some(Outage::NoServers), Some(unacknowledged), Some(no_live_backup)].map(status),
    );
    replies.push(status(Some(Outage::OutdatedLog { server: server(3, 9), view: ViewNum(301) })));
    replies
}
