//! Runs the state machine conformance suite on the store.

use kvpaxos::{Command, Expect, KeyRange, Projection, Query, Scan, Store, Version};
use paxosrsm::conformance;

use crate::b;

fn commands() -> Vec<Command> {
    vec![
        Command::Put(b("k"), b("a")),
        Command::Append(b("k"), b("b")),
        Command::PutMany(vec![(b("i"), b("1")), (b("j"), b("2")), (b("i"), b("3"))]),
        Command::Put(b("j"), b("same size")),
        Command::Put(b("j"), b("same-size")),
        Command::Cas { key: b("k"), expect: Expect::Value(b("ab")), value: b("c") },
        Command::Cas { key: b("k"), expect: Expect::Version(Version(1)), value: b("d") },
        Command::Delete(b("j")),
        Command::Cas { key: b("j"), expect: Expect::Absent, value: b("") },
        Command::Append(b("j"), b("tail")),
        Command::Put(b(""), b("")),
    ]
}

fn queries() -> Vec<Query> {
    let keys = ["k", "j", "", "i", "never written"].map(b);
    let scan = |projection| Query::Scan(Scan { projection, ..Scan::new(KeyRange::default()) });
    let mut all: Vec<Query> = keys.iter().cloned().map(Query::Get).collect();
    all.extend([Query::GetMany(keys.to_vec()), scan(Projection::Keys), scan(Projection::Values)]);
    all
}

#[test]
fn store_passes_state_machine_suite() {
    conformance::service(Store::default, commands(), &queries());
}
