//! Each kind of write that a store has, and the questions that find these writes again.

use serde_json::Value;

use super::{
    answers::Answers,
    groups::PARTS,
    site::{Kind, Site},
};
use crate::harness::{
    BackgroundProcess, EXIT_NOT_FOUND, EXIT_REFUSED, exit_code, json_lines, stderr, wait_until,
};

/// The last part of each key that [`write`] may touch.
const NAMES: &str = "plain empty appended deleted swapped refused ada bob fenced retried";
/// The number of changes that each [`write`] makes below `watched/`.
const WATCHED_CHANGES: usize = 5;

pub(super) fn has_transactions(kind: Kind) -> bool {
    kind == Kind::Txn2pc || has_expiry(kind)
}

/// Returns whether a store has expiry, and with it listings, watches and backups.
pub(super) fn has_expiry(kind: Kind) -> bool {
    matches!(kind, Kind::Start | Kind::OneNode | Kind::Datastore)
}

/// Writes keys whose names start with `part`. Some requests are refused, since that is logged too.
pub(super) fn write(site: &Site, part: &str) {
    let run = |line: &str| site.run_ok(&line.replace('@', part));
    let refuse = |line: &str| {
        let output = site.run(&line.replace('@', part));
        assert_eq!(exit_code(&output), EXIT_REFUSED, "{line}: {}", stderr(&output));
    };

    run("put @/plain first");
    run("put @/plain 'zweite Größe'");
    run("put @/empty ''");
    run("append @/appended head");
    run("append @/appended -- -tail");
    run("put @/deleted gone");
    run("delete @/deleted");
    site.run(&format!("delete {part}/refused"));
    if site.kind == Kind::Pbservice {
        return;
    }

    run("cas @/swapped one --if-absent");
    let version = run("cas @/swapped two --if-value one");
    run(&format!("cas @/swapped three --if-version {version}"));
    refuse("cas @/swapped four --if-absent");
    refuse("cas @/refused one --if-value none");
    if site.kind != Kind::Shardkv {
        run("mset @/ada 100 @/bob 100");
    }

    if has_transactions(site.kind) {
        run("txn run 'add @/ada -30 0' 'add @/bob 30' 'get @/plain' 'token @/fenced 5'");
        run("txn run 'if @/ada absent' then 'delete @/ada' else 'append @/appended !'");
        refuse("txn run 'add @/ada -500 0' 'add @/bob 500'");
        refuse("txn run 'if @/ada is 0' 'put @/refused one'");
        refuse("txn run 'if @/refused exists' 'put @/refused one'");
        refuse("txn run 'token @/fenced 4'");
    }

    if has_expiry(site.kind) {
        run("put @/expiring later --ttl 99years");
        run("put @/expired soon --ttl 50ms");
        let has_expired = || exit_code(&site.run(&format!("get {part}/expired"))) == EXIT_NOT_FOUND;
        wait_until("the key has expired", has_expired);

        run("put watched/@/kept head");
        run("append watched/@/kept -- -tail");
        run("expire watched/@/kept 99years");
        run("put watched/@/deleted gone");
        run("delete watched/@/deleted");
        run("backup @.backup");
    }
}

/// Leaves the file `position` of a watch that has seen one key, and none of the changes of [`write`].
pub(super) fn start_watch(site: &Site) {
    site.run_ok("put watched/before seen");
    let line = "watch watched/ --initial --position position";
    let _watch = BackgroundProcess::start(&mut site.command(line));
    wait_until("the watch has saved its position", || site.path("position").exists());
}

/// Adds the changes since [`start_watch`].
pub(super) fn resume_watch(site: &Site, answers: &mut Answers) {
    let count = PARTS.len() * WATCHED_CHANGES;
    let line = format!("watch watched/ --initial --position position --count {count} -o json");
    let (code, output) = BackgroundProcess::start(&mut site.command(&line)).wait_for_exit();
    assert_eq!(code, 0, "{output}");

    // Only the changes of one key have an order.
    let lines = output.lines().filter(|line| line.starts_with('{'));
    let mut changes: Vec<Value> = lines.flat_map(json_lines).collect();
    changes.sort_by_key(|change| change["key"].to_string());
    answers.add("the resumed watch", changes.into());
}

/// Adds all keys with their values, versions and deadlines, and the versions that new writes get.
pub(super) fn read(site: &Site, answers: &mut Answers) {
    if has_expiry(site.kind) {
        answers.ask(site, "scan");
    } else {
        for part in PARTS {
            for name in NAMES.split(' ') {
                answers.ask(site, &format!("get {part}/{name}"));
            }
        }
    }

    // A key that is written again must not get a version that it had before its deletion.
    for part in PARTS {
        answers.ask(site, &format!("put {part}/deleted again"));
    }
}
