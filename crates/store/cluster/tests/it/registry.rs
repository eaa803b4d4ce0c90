//! The changes that the registry accepts and refuses.

use cluster::registry::{Build, Change, Command, FIRST_SET, MAX_NODES, Refusal, Registry};
use net::handshake::VersionRange;
use paxosrsm::{Service, conformance};
use protocol::{ClusterId, ClusterVersion, DiskId, Gid, NodeId};

use crate::model::{Model, entry};

#[track_caller]
fn assert_refused(model: &mut Model, change: Change, refusal: Refusal) {
    let before = model.registry.clone();
    assert_eq!(model.registry.apply(Command { version: before.version, change }).0, Err(refusal));
    assert_eq!(model.registry, before);
}

#[test]
fn registry_survives_a_snapshot_and_only_nodes_change_it() {
    let registry = Model::settled(3, "abcabca").registry;
    assert_eq!(conformance::restore(&registry.snapshot().into_bytes().into()), Some(registry));
    let command = Command { version: 1, change: Change::Register(entry(2, "b:1", "x")) };
    assert!(Registry::validate_command(Some(NodeId(1)), &command).is_ok());
    assert!(Registry::validate_command(None, &command).is_err(), "a client has changed it");
}

#[test]
fn repeated_registration_gets_the_same_id() {
    let mut model = Model::settled(3, "---");
    for _ in 0..2 {
        model.change(Change::Register(entry(77, "d:1", "")));
        assert_eq!(model.registry.node_with(DiskId(77)), Some(NodeId(4)));
        assert_eq!(model.registry.nodes.len(), 4);
    }
}

#[test]
fn command_of_an_earlier_version_is_refused() {
    let mut model = Model::settled(3, "----");
    let late =
        Command { version: model.registry.version, change: Change::Form([NodeId(4)].into()) };
    model.join("");
    assert_eq!(model.registry.apply(late).0, Err(Refusal::Outdated));
}

#[test]
fn registration_waits_for_the_founding() {
    assert_refused(&mut Model::default(), Change::Register(entry(2, "b:1", "")), Refusal::Outdated);
}

#[test]
fn version_rises_once_all_nodes_know_it_and_never_falls() {
    use ClusterVersion as Version;
    let old = Build { version: "0.1.0".into(), wire: VersionRange { oldest: 1, newest: 1 } };
    let spare = NodeId(4);
    let mut model = Model::settled(3, "----");
    model.change(Change::Report(spare, old.clone()));
    assert_eq!(model.registry.nodes_lacking(Version::V2), [spare]);
    assert_refused(&mut model, Change::Finalize(Version::V2), Refusal::Invalid);

    model.change(Change::Report(spare, Build::at(Version::V1)));
    assert_eq!(model.registry.cluster_version(), Version::V1);
    model.change(Change::Finalize(Version::V2));
    assert!(model.registry.nodes.values().all(|entry| entry.build == Build::at(Version::V2)));
    for lowering in [
        Change::Finalize(Version::V1),
        Change::Report(spare, old),
        Change::Register(entry(77, "d:1", "")),
    ] {
        assert_refused(&mut model, lowering, Refusal::Invalid);
    }
}

#[test]
fn spare_is_given_to_one_set_only() {
    let mut model = Model::settled(3, "-------");
    let replace =
        |node| Change::Leave { node: NodeId(node), successor: Some(NodeId(7)), drain: None };
    model.change(replace(1));
    assert_refused(&mut model, replace(4), Refusal::Invalid);
}

#[test]
fn changes_that_would_lose_data_are_refused() {
    let mut model = Model::settled(3, "------");
    for change in [
        Change::Drain(FIRST_SET),
        Change::Drop(Gid(2)),
        Change::Retire(NodeId(2)),
        Change::Found(Box::new(Registry::founded(ClusterId(2), 3, 1, entry(9, "z:1", "")))),
        Change::Register(entry(9, "", "")),
    ] {
        assert_refused(&mut model, change, Refusal::Invalid);
    }
}

#[test]
fn number_of_nodes_is_bounded() {
    let mut model = Model::founded(3, &"-".repeat(MAX_NODES));
    assert_refused(&mut model, Change::Register(entry(9999, "z:1", "")), Refusal::Full);
}

#[test]
fn recovered_registry_issues_no_id_that_the_lost_one_has() {
    let mut lost = Model::settled(3, "---");
    let mut survivor = lost.registry.clone();
    let spares = [(); 3].map(|()| lost.join(""));
    lost.settle();
    survivor.skip_ids();
    assert!(survivor.version > lost.registry.version);
    survivor
        .apply(Command {
            version: survivor.version,
            change: Change::Register(entry(99, "z:1", "")),
        })
        .0
        .unwrap();
    let node = survivor.node_with(DiskId(99)).unwrap();
    survivor
        .apply(Command { version: survivor.version, change: Change::Form([node].into()) })
        .0
        .unwrap();
    assert!(node > spares[2] && survivor.set_of(node) > lost.registry.set_of(spares[2]));
}
