//! Golden bytes of items, records and messages, which must stay compatible across versions.

use pbservice::{
    ClientReply, Command, Digest, ForwardAck, ForwardBatch, ForwardError, Get, NodeStatus, OpNum,
    OpenSession, Record, Reply, Request, RequestError, Response, ServerRole, SessionId, SessionRow,
    Status, StreamItem, Submit,
};
use protocol::SeqNum;
use protocol::{DiskHealth, NodeId, codec};
use simulator::{Golden, b};
use viewservice::{Incarnation, Member, MemberAddr, View, ViewNum};

fn file(name: &str) -> Golden {
    Golden::new(&format!("tests/golden/{name}.txt"))
}

/// Large enough to need a multi-byte encoding.
const SESSION: SessionId = SessionId::lowest(300);

fn member() -> Member {
    Member { node: NodeId(2), incarnation: Incarnation(70_000) }
}

fn commands() -> Vec<Command> {
    vec![Command::Put(b("k"), b("v")), Command::Append(b("k"), b("tail")), Command::Delete(b("k"))]
}

fn items() -> Vec<StreamItem> {
    let row =
        |session, response| SessionRow { session, seq: SeqNum(7), response, last_used: 70_000 };
    let apply_item = |command| StreamItem::Apply { session: SESSION, seq: SeqNum(7), command };
    let rows = vec![
        row(SessionId::lowest(1), Response::Written),
        row(SessionId::lowest(2), Response::Deleted(true)),
        row(SESSION, Response::TooLarge),
    ];
    let mut items = vec![
        StreamItem::Probe,
        StreamItem::OpenSession { nonce: 0, evict: None },
        StreamItem::OpenSession { nonce: 0, evict: Some(SESSION) },
        StreamItem::Begin { sessions_opened: 300, clock: 70_000 },
        StreamItem::Keys { pairs: vec![(b("k"), b("v")), (b("l"), b(""))], up_to: Some(b("m")) },
        StreamItem::Keys { pairs: vec![], up_to: None },
        StreamItem::Sessions { rows, up_to: Some(SessionId::lowest(301)) },
        StreamItem::Sessions { rows: vec![], up_to: None },
    ];
    items.extend(commands().into_iter().map(apply_item));
    items
}

#[test]
fn golden_bytes_of_every_item_and_record() {
    let mut golden = file("records");
    golden.section("items of the replication stream and the log");
    let variants = simulator::variants!(StreamItem:
        "probe" => StreamItem::Probe,
        "open session" => StreamItem::OpenSession { .. },
        "put" => StreamItem::Apply { command: Command::Put(..), .. },
        "append" => StreamItem::Apply { command: Command::Append(..), .. },
        "delete" => StreamItem::Apply { command: Command::Delete(_), .. },
        "begin" => StreamItem::Begin { .. },
        "keys" => StreamItem::Keys { .. },
        "sessions" => StreamItem::Sessions { .. },
    );
    let encode = |item: &StreamItem| codec::encode(item, u64::MAX).expect("encode");
    let decode = |bytes: &[u8]| codec::decode(bytes, u64::MAX).expect("an item");
    golden.add_all(&items(), variants, encode, decode);

    golden.section("records: a version byte, then the record");
    let variants = simulator::variants!(Record:
        "joined" => Record::Joined(_),
        "started_empty" => Record::StartedEmpty(_),
        "wiped" => Record::Wiped(_),
        "checkpoint" => Record::Checkpoint(_),
        "items" => Record::Items(_),
        "view adopted" => Record::ViewAdopted(_),
    );
    let incarnation = Incarnation(70_000);
    let records = [
        Record::StartedEmpty(incarnation),
        Record::Wiped(incarnation),
        Record::Checkpoint(vec![incarnation, Incarnation(70_000)]),
        Record::Joined(incarnation),
        Record::Items(vec![StreamItem::OpenSession { nonce: 0, evict: None }, StreamItem::Probe]),
        Record::ViewAdopted(ViewNum(300)),
    ];

    let encode = |record: &Record| {
        let mut bytes = Vec::new();
        protocol::record::encode(record, &mut bytes);
        bytes
    };
    let decode = |bytes: &[u8]| protocol::record::decode::<Record>(bytes).expect("a record");
    golden.add_all(&records, variants, encode, decode);
    golden.finish();
}

#[test]
fn malformed_or_wrong_version_records_are_rejected() {
    let mut bytes = Vec::new();
    protocol::record::encode(&Record::StartedEmpty(Incarnation(1)), &mut bytes);
    assert!(protocol::record::decode::<Record>(&bytes[..bytes.len() - 1]).is_err());
    assert!(protocol::record::decode::<Record>(&[&bytes[..], b"x"].concat()).is_err());
    bytes[0] += 1;
    let error = protocol::record::decode::<Record>(&bytes).expect_err("another version");
    assert_eq!(error.to_string(), "a record of version 6; this program reads version 5");
    assert!(protocol::record::decode::<Record>(&[]).is_err());
}

fn status() -> NodeStatus {
    let server = Status {
        member: Some(member()),
        view: View {
            number: ViewNum(5),
            primary: Some(MemberAddr { member: member(), addr: "host:1".to_owned() }),
            backup: None,
        },
        role: ServerRole::Alone,
        is_complete: true,
        keys: 1,
        bytes: 2,
        sessions: 3,
        last: OpNum(300),
        confirmed: OpNum(4),
        disk: DiskHealth::Fast,
        is_full: true,
    };

    let log = wal::Stats {
        syncs: 1,
        records: 2,
        segments: 3,
        available_bytes: 9,
        last_sync_us: 5,
        max_sync_us: 6,
        sync_times: protocol::Histogram::default(),
    };
    NodeStatus { server, log: Some(log), connections: 7 }
}

#[test]
fn golden_bytes_of_every_message() {
    let mut golden = file("calls");

    golden.section("requests");
    let submit = |command| Request::Submit(Submit { session: SESSION, seq: SeqNum(7), command });
    let items = vec![StreamItem::Probe, StreamItem::Begin { sessions_opened: 1, clock: 2 }];
    let forward = ForwardBatch { view: ViewNum(300), from: member(), first: OpNum(70_000), items };
    let mut requests =
        vec![Request::OpenSession(OpenSession { nonce: 0 }), Request::Get(Get { key: b("k") })];
    requests.extend(commands().into_iter().map(submit));
    requests.extend([Request::Status, Request::Digest, Request::Forward(forward)]);

    let (name_of, names) = simulator::variants!(Request:
        "open session" => Request::OpenSession(_),
        "submit" => Request::Submit(_),
        "get" => Request::Get(_),
        "status" => Request::Status,
        "digest" => Request::Digest,
        "forward" => Request::Forward(_),
        "local" => Request::View(_) | Request::Space(_),
    );
    // Omit the last variant, which is never serialized.
    golden.add_messages(&requests, (name_of, &names[..6]));

    golden.section("replies");
    let digest = Digest { view: ViewNum(300), last: OpNum(9), is_complete: true, state: 7 };
    let stale = ForwardError::StaleView { stale: ViewNum(300), known: ViewNum(301) };
    let replies = [
        Reply::Client(Ok(ClientReply::SessionOpened(SESSION))),
        Reply::Client(Ok(ClientReply::Applied(Response::Written))),
        Reply::Client(Ok(ClientReply::Applied(Response::Deleted(true)))),
        Reply::Client(Ok(ClientReply::Applied(Response::TooLarge))),
        Reply::Client(Ok(ClientReply::Value(Some(b("v"))))),
        Reply::Client(Ok(ClientReply::Value(None))),
        Reply::Client(Err(RequestError::NotPrimary(ViewNum(300)))),
        Reply::Client(Err(RequestError::Interrupted)),
        Reply::Client(Err(RequestError::Busy)),
        Reply::Client(Err(RequestError::TooLarge)),
        Reply::Client(Err(RequestError::SessionExpired)),
        Reply::Client(Err(RequestError::StaleRequest)),
        Reply::Client(Err(RequestError::NoSpace(NodeId(1)))),
        Reply::Status(Box::new(status())),
        Reply::Digest(digest),
        Reply::Forward(Ok(ForwardAck { view: ViewNum(300), up_to: OpNum(70_001) })),
        Reply::Forward(Err(stale)),
        Reply::Forward(Err(ForwardError::NotBackup)),
        Reply::Forward(Err(ForwardError::NotFromPrimary)),
        Reply::Forward(Err(ForwardError::Malformed)),
    ];

    let (name_of, names) = simulator::variants!(Reply:
        "session opened" => Reply::Client(Ok(ClientReply::SessionOpened(_))),
        "applied" => Reply::Client(Ok(ClientReply::Applied(_))),
        "value" => Reply::Client(Ok(ClientReply::Value(_))),
        "not primary" => Reply::Client(Err(RequestError::NotPrimary(_))),
        "interrupted" => Reply::Client(Err(RequestError::Interrupted)),
        "busy" => Reply::Client(Err(RequestError::Busy)),
        "too large" => Reply::Client(Err(RequestError::TooLarge)),
        "session expired" => Reply::Client(Err(RequestError::SessionExpired)),
        "no space" => Reply::Client(Err(RequestError::NoSpace(_))),
        "stale request" => Reply::Client(Err(RequestError::StaleRequest)),
        "status reply" => Reply::Status(_),
        "digest reply" => Reply::Digest(_),
        "forward reply" => Reply::Forward(Ok(_)),
        "stale view" => Reply::Forward(Err(ForwardError::StaleView { .. })),
        "not the backup" => Reply::Forward(Err(ForwardError::NotBackup)),
        "not from primary" => Reply::Forward(Err(ForwardError::NotFromPrimary)),
        "malformed" => Reply::Forward(Err(ForwardError::Malformed)),
        "local" => Reply::View(_),
    );
    // Omit the last variant, which is never serialized.
    golden.add_messages(&replies, (name_of, &names[..16]));
    golden.finish();
}

#[test]
fn record_with_a_counter_out_of_range_is_refused() {
    for (sessions_opened, clock) in [(u64::MAX, 0), (0, u64::MAX)] {
        let record = Record::Items(vec![StreamItem::Begin { sessions_opened, clock }]);
        let mut bytes = Vec::new();
        protocol::record::encode(&record, &mut bytes);
        assert!(protocol::record::decode::<Record>(&bytes).is_err(), "{record:?}");
    }
}
