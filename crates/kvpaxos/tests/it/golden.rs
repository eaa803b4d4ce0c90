//! Golden bytes of all encodings. They are stored in logs and snapshots, so they must not change.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::{
    BackupSummary, Change, Command, Entry, Expect, ExpiringCommand, Expiry, KeyRange, Page,
    Projection, Query, QueryResult, Response, Scan, Store, Timestamp, Version, Write,
    watch::{Changes, ChangesQuery},
};
use paxosrsm::{Codec, StateMachine, conformance::assert_canonical_encoding};
use protocol::Rng;

use crate::b;

fn commands() -> Vec<Command> {
    let expiring = |command| Command::Expiring(Timestamp(300), command);
    let (soon, late) = (Expiry::In(Duration::from_micros(5)), Expiry::At(Timestamp(900)));
    vec![
        Command::Put(b("k"), b("value")),
        Command::Append(b(""), b("v")),
        Command::Delete(b("k")),
        Command::Cas(b("k"), Expect::Absent, b("v")),
        Command::Cas(b("k"), Expect::Value(b("w")), b("v")),
        Command::Cas(b("k"), Expect::Version(Version(0x0102)), b("")),
        Command::PutMany(vec![(b("a"), b("x")), (b("b"), b(""))]),
        Command::SkipVersions(Version(300)),
        Command::StartWatch,
        expiring(ExpiringCommand::PutMany(vec![(b("a"), b("x"), soon), (b("b"), b(""), late)])),
        expiring(ExpiringCommand::Cas(b("c"), Expect::Absent, b("v"), late)),
        expiring(ExpiringCommand::Cas(b("c"), Expect::Value(b("w")), b("v"), late)),
        expiring(ExpiringCommand::Cas(b("c"), Expect::Version(Version(3)), b("v"), late)),
        expiring(ExpiringCommand::Expire(b("c"), Expiry::Never)),
        Command::Tick(Timestamp(305)),
        Command::Shrink(1 << 20),
    ]
}

fn queries() -> Vec<Query> {
    let (range, after) = (KeyRange::prefix("p"), vec![(0, Version(300))]);
    vec![
        Query::Get(b("k")),
        Query::GetMany(vec![b("k"), b("")]),
        Query::Scan(Scan { range: range.clone(), limit: 300, projection: Projection::Keys }),
        Query::Scan(Scan { range: KeyRange::default(), limit: 1, projection: Projection::Values }),
        Query::Changes(ChangesQuery { range, after, can_wait: true }),
        Query::BeginBackup,
        Query::BackupPage(Version(300), b("k")),
        Query::EndBackup(Version(300)),
    ]
}

fn changes() -> Changes {
    let deadline = Some(Timestamp(900));
    let writes =
        [Write::Set(b("v"), deadline), Write::Append(b("v")), Write::Deadline(None), Write::Delete];
    Changes {
        changes: writes.map(|write| (0, Change { key: b("k"), version: Version(3), write })).into(),
        examined: vec![(0, Version(300))],
        moved: vec![1],
        is_partial: true,
        is_compacted: false,
    }
}

fn query_results() -> Vec<QueryResult> {
    let entry = |deadline| (b("k"), Entry { value: b("v"), version: Version(3), deadline });
    let entries = vec![entry(None), entry(Some(Timestamp(900)))];
    vec![
        QueryResult::One(None),
        QueryResult::One(Some((b("v"), Version(3)))),
        QueryResult::Many(vec![None, Some((b("v"), Version(3)))]),
        QueryResult::Page(Page { entries, next: None }),
        QueryResult::Page(Page { entries: vec![], next: Some(b("n")) }),
        QueryResult::Changes(changes()),
        QueryResult::Backup(BackupSummary { keys: 5, clock: Version(300) }),
        QueryResult::NoImage,
        QueryResult::TooLarge,
    ]
}

fn responses() -> Vec<Response> {
    vec![
        Response::Written(Version(0x0102)),
        Response::Existed(false),
        Response::Existed(true),
        Response::CompareFailed(Some(Version(9))),
        Response::CompareFailed(None),
        Response::TooLarge,
    ]
}

#[test]
fn decoding_random_bytes_never_panics() {
    sim::seeds(50_000, |seed| {
        let mut rng = Rng::new(seed);
        let length = rng.below(40);
        // Prefer small bytes, so that tags and lengths are often valid.
        let random_bytes: Vec<u8> =
            (0..length).map(|_| (rng.next_u64() as u8) >> rng.below(9).min(7)).collect();
        let random_bytes = Bytes::from(random_bytes);
        assert_round_trips::<Command>(&random_bytes);
        assert_round_trips::<Response>(&random_bytes);
        assert_round_trips::<Query>(&random_bytes);
        assert_round_trips::<QueryResult>(&random_bytes);
        // A checksum protects snapshots, but `restore` must still tolerate any input.
        drop(Store::restore(&random_bytes));
    });
    let forged = paxosrsm::LazySnapshot::from_serde(2, u64::MAX).into_bytes();
    assert!(Store::restore(&forged.into()).is_none(), "a forged count is rejected");
}

/// Checks that any input that decodes re-encodes to the same bytes.
fn assert_round_trips<T: Codec>(random_bytes: &Bytes) {
    if let Some(decoded) = T::decode(random_bytes) {
        assert_eq!(decoded.to_bytes(), random_bytes);
    }
}

/// Encodes a value, and checks that the encoding is canonical.
fn encode<T: Codec>(value: &T) -> Vec<u8> {
    assert_canonical_encoding::<T>(&value.to_bytes());
    value.to_bytes().into()
}

fn decode<T: Codec>(bytes: &[u8]) -> T {
    T::decode(&bytes.to_vec().into()).expect("a valid encoding")
}

#[test]
fn encodings_match_golden_bytes() {
    let mut golden = sim::Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/formats.txt");
    golden.section("commands, as logged inside a session command");
    let variants = sim::variants!(Command:
        "put" => Command::Put(..),
        "append" => Command::Append(..),
        "delete" => Command::Delete(_),
        "cas absent" => Command::Cas(_, Expect::Absent, _),
        "cas value" => Command::Cas(_, Expect::Value(_), _),
        "cas version" => Command::Cas(_, Expect::Version(_), _),
        "put many" => Command::PutMany(_),
        "skip versions" => Command::SkipVersions(_),
        "start watch" => Command::StartWatch,
        "expiring put many" => Command::Expiring(_, ExpiringCommand::PutMany(_)),
        "expiring cas" => Command::Expiring(_, ExpiringCommand::Cas(..)),
        "expire" => Command::Expiring(_, ExpiringCommand::Expire(..)),
        "tick" => Command::Tick(_),
        "shrink" => Command::Shrink(_),
    );
    golden.add_all(&commands(), variants, encode, decode);
    golden.section("responses, as cached in the session table of a snapshot");
    let variants = sim::variants!(Response:
        "written" => Response::Written(_),
        "existed" => Response::Existed(_),
        "compare failed" => Response::CompareFailed(_),
        "too large" => Response::TooLarge,
    );
    golden.add_all(&responses(), variants, encode, decode);
    golden.section("queries");
    let variants = sim::variants!(Query:
        "get" => Query::Get(_),
        "get many" => Query::GetMany(_),
        "scan" => Query::Scan(_),
        "changes" => Query::Changes(_),
        "begin backup" => Query::BeginBackup,
        "backup page" => Query::BackupPage(..),
        "end backup" => Query::EndBackup(_),
    );
    golden.add_all(&queries(), variants, encode, decode);
    golden.section("query results");
    let variants = sim::variants!(QueryResult:
        "one" => QueryResult::One(_),
        "many" => QueryResult::Many(_),
        "page" => QueryResult::Page(_),
        "changed" => QueryResult::Changes(_),
        "backup" => QueryResult::Backup(_),
        "no image" => QueryResult::NoImage,
        "result too large" => QueryResult::TooLarge,
    );
    golden.add_all(&query_results(), variants, encode, decode);
    golden.section("snapshot: format, entries, clock, last deletion, deadlines, history");
    let mut store = Store::default();
    for command in commands() {
        store.apply(command);
    }
    assert_eq!(store.table().deadlines().count(), 1);
    assert!(store.table().history().is_some_and(|history| history.bytes() > 0));
    golden.add("snapshot", &store.snapshot().into_bytes());
    golden.finish();
}
