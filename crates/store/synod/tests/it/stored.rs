//! What a release has stored opens whole. `tests/data/README.md` describes the fixtures.
//!
//! Each kind of store has a function that fills it, and a function that asks it for everything. A release
//! runs both once, and leaves its directories and its answers. This build must give the same answers.

mod answers;
mod files;
mod groups;
mod keys;
mod libraries;
mod locks;
mod older;
mod record;
mod sharded;
mod site;
mod unsharded;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use strum::IntoEnumIterator;

use crate::harness::tempdir;
use answers::Answers;
use groups::Group;
use site::{Build, Kind, Site};

/// The root of the source tree, as seen from this crate.
const ROOT: &str = "../../..";
/// The folders in `tests/data` that [`write_fixtures`] has written.
const RELEASES: [&str; 1] = ["0.1"];
/// Names the built source tree of a release whose folder is to be written.
const RELEASE_TREE: &str = "RELEASE_TREE";

fn folder(name: &str) -> PathBuf {
    Path::new(ROOT).join("tests/data").join(name)
}

/// Returns the groups of three replicas that a store has.
fn groups_of(site: &Site) -> Vec<Group> {
    match site.kind {
        Kind::Start | Kind::Shardkv | Kind::Txn2pc | Kind::Datastore => sharded::groups(site),
        Kind::Kvpaxos => vec![unsharded::kvpaxos_group(site)],
        Kind::Lockmgr => vec![locks::group(site)],
        Kind::Paxosrsm => vec![libraries::queue_group(site)],
        Kind::OneNode | Kind::Pbservice | Kind::Paxos => Vec::new(),
    }
}

/// Starts a new store, and fills it.
async fn fill(site: &mut Site) {
    match site.kind {
        Kind::Start | Kind::Shardkv | Kind::Txn2pc | Kind::Datastore => sharded::fill(site).await,
        Kind::OneNode => files::fill(site),
        Kind::Kvpaxos => unsharded::fill_kvpaxos(site).await,
        Kind::Pbservice => unsharded::fill_pbservice(site).await,
        Kind::Lockmgr => locks::fill(site).await,
        Kind::Paxosrsm => libraries::fill_queue(site).await,
        Kind::Paxos => libraries::fill_counter(site),
    }
}

/// Opens the fixture of `kind` in `folder` with `build`, and asks for everything that it holds.
async fn read(kind: Kind, folder: &Path, build: &Build, answers: &mut Answers) {
    let archive = folder.join(format!("{kind}.tar.gz"));

    // A start changes the files, so each of the two steps has its own copy.
    let mut site = Site::unpack(kind, build, &archive);
    let groups = groups_of(&site);
    groups::replay_each_replica(&mut site, &groups, answers).await;
    drop(site);

    let site = &mut Site::unpack(kind, build, &archive);
    match kind {
        Kind::Start | Kind::Shardkv | Kind::Txn2pc | Kind::Datastore => {
            sharded::read(site, answers).await;
        }
        Kind::OneNode => files::read(site, answers).await,
        Kind::Kvpaxos => unsharded::read_kvpaxos(site, answers).await,
        Kind::Pbservice => unsharded::read_pbservice(site, answers).await,
        Kind::Lockmgr => locks::read(site, answers),
        Kind::Paxosrsm => libraries::read_queue(site, answers).await,
        Kind::Paxos => libraries::read_counter(site, answers),
    }
}

/// Adds the fixtures of `build` and its answers to `folder`. Never replaces a file.
async fn write_fixtures(build: &Build, folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    for kind in Kind::iter() {
        println!("writing {kind}");
        let mut site = Site::new(kind, build);
        fill(&mut site).await;
        site.kill_and_pack(&folder.join(format!("{kind}.tar.gz")));

        let mut answers = Answers::default();
        read(kind, folder, build, &mut answers).await;
        answers.save(&folder.join(format!("{kind}.jsonl")));
    }
}

/// With [`RELEASE_TREE`], which `tests/data/write` sets, this writes the folder of that release instead.
#[tokio::test]
#[ignore = "long"]
async fn this_build_opens_what_it_has_stored() {
    let Some(tree) = env::var_os(RELEASE_TREE).map(PathBuf::from) else {
        return write_fixtures(&Build::This, tempdir().path()).await;
    };

    let manifest: toml::Table =
        fs::read_to_string(tree.join("Cargo.toml")).unwrap().parse().unwrap();
    let version = manifest["workspace"]["package"]["version"].as_str().unwrap();
    assert!(!version.contains('-'), "{version} is a pre-release, which gets no folder");
    let (minor_version, _patch) = version.rsplit_once('.').unwrap();

    let folder = folder(minor_version);
    write_fixtures(&Build::Release(tree.clone()), &folder).await;
    record::write(&folder, &tree);
}

async fn assert_opens_whole(kind: Kind) {
    for folder in RELEASES.map(folder) {
        let mut answers = Answers::expecting(&folder.join(format!("{kind}.jsonl")));
        read(kind, &folder, &Build::This, &mut answers).await;
        answers.assert_all_were_asked();
    }
}

#[tokio::test]
async fn start_keeps_all_state_and_finishes_moves_and_transactions() {
    assert_opens_whole(Kind::Start).await;
}

#[tokio::test]
async fn one_node_keeps_its_keys_users_and_backup() {
    assert_opens_whole(Kind::OneNode).await;
}

#[tokio::test]
async fn kvpaxos_keeps_keys_and_sessions() {
    assert_opens_whole(Kind::Kvpaxos).await;
}

#[tokio::test]
async fn shardkv_keeps_all_state_and_finishes_moves() {
    assert_opens_whole(Kind::Shardkv).await;
}

#[tokio::test]
async fn txn2pc_keeps_all_state_and_finishes_moves_and_transactions() {
    assert_opens_whole(Kind::Txn2pc).await;
}

#[tokio::test]
async fn datastore_keeps_all_state_and_finishes_moves_and_transactions() {
    assert_opens_whole(Kind::Datastore).await;
}

#[tokio::test]
async fn lockmgr_keeps_holders_waiters_and_tokens() {
    assert_opens_whole(Kind::Lockmgr).await;
}

#[tokio::test]
async fn pbservice_keeps_view_keys_and_sessions() {
    assert_opens_whole(Kind::Pbservice).await;
}

#[tokio::test]
async fn paxosrsm_keeps_state_sessions_and_members() {
    if !libraries::run_example_if_asked().await {
        assert_opens_whole(Kind::Paxosrsm).await;
    }
}

#[tokio::test]
async fn paxos_keeps_its_log_and_snapshot_file() {
    assert_opens_whole(Kind::Paxos).await;
}
