//! Golden bytes of all encodings. They are stored in logs and snapshots, so they must not change.

use bytes::Bytes;
use kvpaxos::{
    Command, Entry, Expect, KeyRange, Page, Projection, Query, QueryResult, Response, Scan, Store,
    Version,
};
use paxosrsm::{Codec, Service, conformance::assert_canonical_encoding};
use protocol::Rng;
use table::Timestamp;

use crate::b;

fn commands() -> Vec<Command> {
    vec![
        Command::Put(b("k"), b("value")),
        Command::Append(b(""), b("v")),
        Command::Delete(b("k")),
        Command::Cas { key: b("k"), expect: Expect::Absent, value: b("v") },
        Command::Cas { key: b("k"), expect: Expect::Value(b("w")), value: b("v") },
        Command::Cas { key: b("k"), expect: Expect::Version(Version(0x0102)), value: b("") },
        Command::PutMany(vec![(b("a"), b("x")), (b("b"), b(""))]),
    ]
}

fn queries() -> Vec<Query> {
    let range = KeyRange::prefix("p");
    vec![
        Query::Get(b("k")),
        Query::GetMany(vec![b("k"), b("")]),
        Query::Scan(Scan { range, limit: 300, projection: Projection::Keys }),
        Query::Scan(Scan { range: KeyRange::default(), limit: 1, projection: Projection::Values }),
    ]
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
    simulator::seeds(50_000, |seed| {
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
        let _ = paxosrsm::conformance::restore::<Store>(&random_bytes);
    });

    let format = Store::default().snapshot().into_bytes()[0];
    let forged = paxosrsm::LazySnapshot::from_serde(format, u64::MAX).into_bytes();
    assert!(
        paxosrsm::conformance::restore::<Store>(&forged.into()).is_none(),
        "a forged count is rejected"
    );
}

/// Checks that any decoded value survives another encoding. The bytes may differ from the input,
/// because bincode also reads an integer that is longer than necessary.
fn assert_round_trips<T: Codec + PartialEq + std::fmt::Debug>(random_bytes: &Bytes) {
    if let Some(decoded) = T::decode(random_bytes) {
        assert_eq!(T::decode(&decoded.to_bytes()), Some(decoded));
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
    let mut golden = simulator::Golden::new("tests/golden/formats.txt");
    golden.section("commands, as logged inside a session command");
    let variants = simulator::variants!(Command:
        "put" => Command::Put(..),
        "append" => Command::Append(..),
        "delete" => Command::Delete(_),
        "cas absent" => Command::Cas { expect: Expect::Absent, .. },
        "cas value" => Command::Cas { expect: Expect::Value(_), .. },
        "cas version" => Command::Cas { expect: Expect::Version(_), .. },
        "put many" => Command::PutMany(_),
    );
    golden.add_all(&commands(), variants, encode, decode);

    golden.section("responses, as cached in the session table of a snapshot");
    let variants = simulator::variants!(Response:
        "written" => Response::Written(_),
        "existed" => Response::Existed(_),
        "compare failed" => Response::CompareFailed(_),
        "too large" => Response::TooLarge,
    );
    golden.add_all(&responses(), variants, encode, decode);

    golden.section("queries");
    let variants = simulator::variants!(Query:
        "get" => Query::Get(_),
        "get many" => Query::GetMany(_),
        "scan" => Query::Scan(_),
    );
    golden.add_all(&queries(), variants, encode, decode);

    golden.section("query results");
    let variants = simulator::variants!(QueryResult:
        "one" => QueryResult::One(_),
        "many" => QueryResult::Many(_),
        "page" => QueryResult::Page(_),
        "result too large" => QueryResult::TooLarge,
    );
    golden.add_all(&query_results(), variants, encode, decode);

    golden
        .section("snapshot: format, entries, their size, clock, last deletion, deadlines, history");
    let mut store = Store::default();
    for command in commands() {
        store.apply(command);
    }
    golden.add("snapshot", &store.snapshot().into_bytes());
    golden.finish();
}
