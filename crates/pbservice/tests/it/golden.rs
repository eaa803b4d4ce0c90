//! The bytes of items, of records and of messages: written by one version, read by another.

use pbservice::{
    Answer, Change, Digest, Done, Duty, Item, Rebuff, Record, Refused, Reply, Request, RequestNo,
    Seq, SessionId, Status,
    item::Row,
    message::{Forward, Forwarded, Get, LogStatus, NodeStatus, Open, Submit},
};
use protocol::{NodeId, codec};
use sim::golden::Golden;
use viewservice::{Incarnation, Member, Server, View, ViewNum};

use super::shell::b;

fn file(name: &str) -> Golden {
    Golden::new(env!("CARGO_MANIFEST_DIR"), &format!("tests/golden/{name}.txt"))
}

/// A number of more than one byte.
const SESSION: SessionId = SessionId(300);

fn member() -> Member {
    Member { node: NodeId(2), incarnation: Incarnation(70_000) }
}

fn changes() -> Vec<Change> {
    vec![Change::Put(b("k"), b("v")), Change::Append(b("k"), b("tail")), Change::Delete(b("k"))]
}

fn items() -> Vec<Item> {
    let row = |session, done| Row { session, number: RequestNo(7), done, used: 70_000 };
    let wants = |change| Item::Do { session: SESSION, number: RequestNo(7), change };
    let rows = vec![
        row(SessionId(1), Done::Written),
        row(SessionId(2), Done::Deleted(true)),
        row(SESSION, Done::TooLarge),
    ];
    let mut items = vec![
        Item::Probe,
        Item::Open { evict: None },
        Item::Open { evict: Some(SESSION) },
        Item::Begin { opened: 300, uses: 70_000 },
        Item::Keys { pairs: vec![(b("k"), b("v")), (b("l"), b(""))], upto: Some(b("m")) },
        Item::Keys { pairs: vec![], upto: None },
        Item::Sessions { rows, upto: Some(SessionId(301)) },
        Item::Sessions { rows: vec![], upto: None },
    ];
    items.extend(changes().into_iter().map(wants));
    items
}

#[test]
fn golden_bytes_of_every_item_and_record() {
    let mut golden = file("records");
    golden.about("items: what stands at one place of the stream, and of a log");
    let variants = sim::variants!(Item:
        "probe" => Item::Probe,
        "open" => Item::Open { .. },
        "put" => Item::Do { change: Change::Put(..), .. },
        "append" => Item::Do { change: Change::Append(..), .. },
        "delete" => Item::Do { change: Change::Delete(_), .. },
        "begin" => Item::Begin { .. },
        "keys" => Item::Keys { .. },
        "sessions" => Item::Sessions { .. },
    );
    let encode = |item: &Item| codec::encode(item, u64::MAX).expect("small");
    let decode = |bytes: &[u8]| codec::decode(bytes, u64::MAX).expect("an item");
    golden.hold_all(&items(), variants, encode, decode);
    golden.about("records: a version byte, then the record");
    let variants = sim::variants!(Record:
        "born" => Record::Born(_),
        "fresh" => Record::Fresh(_),
        "wiped" => Record::Wiped(_),
        "checkpoint" => Record::Checkpoint(_),
        "items" => Record::Items(_),
    );
    let life = Incarnation(70_000);
    let records = [
        Record::Fresh(life),
        Record::Wiped(life),
        Record::Checkpoint(vec![life, Incarnation(70_000)]),
        Record::Born(life),
        Record::Items(vec![Item::Open { evict: None }, Item::Probe]),
    ];
    let encode = |record: &Record| {
        let mut bytes = Vec::new();
        protocol::record::encode(record, &mut bytes);
        bytes
    };
    let decode = |bytes: &[u8]| protocol::record::decode::<Record>(bytes).expect("a record");
    golden.hold_all(&records, variants, encode, decode);
    golden.end();
}

#[test]
fn records_of_another_version_or_of_none_are_refused() {
    let mut bytes = Vec::new();
    protocol::record::encode(&Record::Fresh(Incarnation(1)), &mut bytes);
    assert!(protocol::record::decode::<Record>(&bytes[..bytes.len() - 1]).is_err());
    assert!(protocol::record::decode::<Record>(&[&bytes[..], b"x"].concat()).is_err());
    bytes[0] += 1;
    let error = protocol::record::decode::<Record>(&bytes).expect_err("another version");
    assert_eq!(error.to_string(), "a record of version 2; this program reads version 1");
    assert!(protocol::record::decode::<Record>(&[]).is_err());
}

fn status() -> NodeStatus {
    let server = Status {
        member: Some(member()),
        view: View {
            number: ViewNum(5),
            primary: Some(Server { member: member(), addr: "host:1".to_owned() }),
            backup: None,
        },
        duty: Duty::Alone,
        whole: true,
        keys: 1,
        bytes: 2,
        sessions: 3,
        last: Seq(300),
        forwarded: Seq(4),
    };
    let log = LogStatus {
        syncs: 1,
        records: 2,
        segments: 3,
        live_bytes: 4,
        last_sync_us: 5,
        max_sync_us: 6,
    };
    NodeStatus { server, log: Some(log), connections: 7 }
}

#[test]
fn golden_bytes_of_every_message() {
    let mut golden = file("calls");
    golden.about("requests");
    let submit =
        |change| Request::Submit(Submit { session: SESSION, number: RequestNo(7), change });
    let items = vec![Item::Probe, Item::Begin { opened: 1, uses: 2 }];
    let forward = Forward { view: ViewNum(300), from: member(), first: Seq(70_000), items };
    let mut requests = vec![Request::Open(Open), Request::Get(Get { key: b("k") })];
    requests.extend(changes().into_iter().map(submit));
    requests.extend([Request::Status, Request::Digest, Request::Forward(forward)]);
    let (name, all) = sim::variants!(Request:
        "open" => Request::Open(_),
        "submit" => Request::Submit(_),
        "get" => Request::Get(_),
        "status" => Request::Status,
        "digest" => Request::Digest,
        "forward" => Request::Forward(_),
        "local" => Request::View(_),
    );
    golden.hold_messages(&requests, (name, &all[..6]));
    golden.about("replies");
    let digest = Digest { view: ViewNum(300), last: Seq(9), whole: true, state: 7 };
    let stale = Rebuff::Stale { stale: ViewNum(300), known: ViewNum(301) };
    let replies = [
        Reply::Client(Ok(Answer::Opened(SESSION))),
        Reply::Client(Ok(Answer::Done(Done::Written))),
        Reply::Client(Ok(Answer::Done(Done::Deleted(true)))),
        Reply::Client(Ok(Answer::Done(Done::TooLarge))),
        Reply::Client(Ok(Answer::Value(Some(b("v"))))),
        Reply::Client(Ok(Answer::Value(None))),
        Reply::Client(Err(Refused::NotPrimary(ViewNum(300)))),
        Reply::Client(Err(Refused::Interrupted)),
        Reply::Client(Err(Refused::Busy)),
        Reply::Client(Err(Refused::TooLarge)),
        Reply::Client(Err(Refused::Expired)),
        Reply::Client(Err(Refused::Late)),
        Reply::Status(Box::new(status())),
        Reply::Digest(digest),
        Reply::Forwarded(Ok(Forwarded { view: ViewNum(300), upto: Seq(70_001) })),
        Reply::Forwarded(Err(stale)),
        Reply::Forwarded(Err(Rebuff::NotBackup)),
        Reply::Forwarded(Err(Rebuff::Stranger)),
        Reply::Forwarded(Err(Rebuff::Malformed)),
    ];
    let (name, all) = sim::variants!(Reply:
        "opened" => Reply::Client(Ok(Answer::Opened(_))),
        "done" => Reply::Client(Ok(Answer::Done(_))),
        "value" => Reply::Client(Ok(Answer::Value(_))),
        "not primary" => Reply::Client(Err(Refused::NotPrimary(_))),
        "interrupted" => Reply::Client(Err(Refused::Interrupted)),
        "busy" => Reply::Client(Err(Refused::Busy)),
        "too large" => Reply::Client(Err(Refused::TooLarge)),
        "expired" => Reply::Client(Err(Refused::Expired)),
        "late" => Reply::Client(Err(Refused::Late)),
        "status reply" => Reply::Status(_),
        "fingerprint" => Reply::Digest(_),
        "forwarded" => Reply::Forwarded(Ok(_)),
        "stale" => Reply::Forwarded(Err(Rebuff::Stale { .. })),
        "not the backup" => Reply::Forwarded(Err(Rebuff::NotBackup)),
        "stranger" => Reply::Forwarded(Err(Rebuff::Stranger)),
        "malformed" => Reply::Forwarded(Err(Rebuff::Malformed)),
        "local" => Reply::View(_),
    );
    golden.hold_messages(&replies, (name, &all[..16]));
    golden.end();
}
