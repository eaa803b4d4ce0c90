//! A group's pause, and backups of shards that move. The model check adds transactions.

use std::time::Duration;

use datastore::{
    Command, Response, Store,
    internals::{
        BackupCommand, BackupDriver, BackupFailed, BackupId, BackupReply, IMAGE_IDLE_TIMEOUT,
    },
};
use layer_simulations::direct::deliver_backup;
use paxosrsm::{Codec, RequestError, StateMachine, message::Request};
use protocol::Time;
use shardkv::{Gid, ShardId};
use simulator::b;
use txn2pc::Op;

use crate::fixture::{
    Harness, Leader, LoneScheduler, commit, exec, freeze, prepare, put, restarted, write,
};

const LIMIT: Duration = Duration::from_millis(500);
const FIRST: BackupId = BackupId { number: 1, nonce: 0 };
const SECOND: BackupId = BackupId { number: 2, nonce: 0 };

/// Applies a step of a backup, and returns whether the group has accepted it.
fn step(group: &mut Store, command: BackupCommand) -> bool {
    group.apply(Command::Backup(command)) != Response::Backup(BackupReply::Refused)
}

/// Takes a backup of `gids`, of which `silent` does not answer. Calls `after_pause` before the
/// download, and returns the pairs as `key=value`.
fn back_up(
    harness: &mut Harness,
    (gids, silent): (&[u32], Option<u32>),
    after_pause: impl FnOnce(&mut Harness),
) -> Result<Vec<String>, BackupFailed> {
    let mut driver = BackupDriver::new(gids.iter().copied().map(Gid).collect(), 2, LIMIT, 0);
    let mut pairs = Vec::new();
    let mut after_pause = Some(after_pause);
    while !driver.requests().is_empty() {
        if let Some(after_pause) = after_pause.take_if(|_| driver.summary().is_some()) {
            after_pause(harness);
        }
        let requests = driver.requests().into_iter().filter(|(gid, _)| Some(gid.0) != silent);
        let replies =
            requests.map(|(gid, request)| (gid, deliver_backup(harness.group(gid.0), request)));
        for (key, entry) in driver.on_replies(replies.collect())? {
            pairs.push(format!("{}={}", key.escape_ascii(), entry.value.escape_ascii()));
        }
    }
    pairs.sort();
    Ok(pairs)
}

/// Returns a group, and commands of all three layers, each of which would change it.
fn group_and_commands() -> (Store, [Command; 6]) {
    let mut harness = Harness::new(2, &[1, 2]);
    harness.group(1).apply(prepare(1, &[("0a", Op::Put(b("v")))]));
    harness.begin_migration(0);
    let commands = [
        write(2, kvpaxos::Command::Put(b("0b"), b("v"))),
        freeze(harness.master.latest().num),
        exec((2, 0), &[("0b", Op::Put(b("v")))]),
        prepare(2, &[("0b", Op::Put(b("v")))]),
        commit(1),
        Command::StartWatch(vec![ShardId(0)]),
    ];
    (harness.group(1).clone(), commands)
}

#[test]
fn paused_group_applies_nothing_else_even_after_a_restart() {
    let (mut paused, commands) = group_and_commands();
    assert!(step(&mut paused, BackupCommand::Pause(FIRST, LIMIT)));
    for command in commands {
        for mut group in [paused.clone(), restarted(&paused)] {
            assert_eq!(group.apply(command.clone()), Response::Paused, "{command:?}");
            assert_eq!(group, paused);
            assert!(step(&mut group, BackupCommand::Resume(FIRST)));
            group.apply(command.clone());
            assert_ne!(group.group(), paused.group(), "{command:?} has no effect");
        }
    }
}

#[test]
fn paused_leader_answers_busy_without_logging() {
    let (group, commands) = group_and_commands();
    let mut leader = Leader::new(&group);
    leader.send(&Command::Backup(BackupCommand::Pause(FIRST, LIMIT)));
    let records = leader.0.records.len();
    for command in commands {
        let request = leader.send(&command);
        assert_eq!(leader.take_reply::<Response>(request), Some(Err(RequestError::Busy)));
    }
    assert_eq!(leader.0.records.len(), records);
    leader.send(&Command::Backup(BackupCommand::Resume(FIRST)));
    assert!(!leader.store().is_paused());
}

/// The client of a lower layer could not decode `Paused`.
#[test]
fn leader_answers_busy_to_a_command_that_is_logged_behind_the_pause() {
    let (group, commands) = group_and_commands();
    for command in commands {
        let mut leader = Leader::new(&group);
        let pause = Command::Backup(BackupCommand::Pause(FIRST, LIMIT));
        leader.0.submit(None, Request::command(pause.to_bytes()));
        assert!(!leader.store().is_paused(), "the pause is not durable yet");
        let request = leader.send(&command);
        assert_eq!(leader.take_reply::<Response>(request), Some(Err(RequestError::Busy)));
        assert_eq!(leader.store().group(), group.group());
    }
}

#[test]
fn id_pauses_once_and_resumes_only_while_its_pause_lasts() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    assert!(step(group, BackupCommand::Pause(FIRST, LIMIT)));
    assert!(step(group, BackupCommand::Pause(FIRST, LIMIT)), "a retry gets the same answer");
    assert!(step(group, BackupCommand::End(FIRST)));
    assert!(!step(group, BackupCommand::Resume(FIRST)));
    assert!(!step(group, BackupCommand::Pause(FIRST, LIMIT)));
    assert!(step(group, BackupCommand::Pause(SECOND, LIMIT)));
    assert!(!step(group, BackupCommand::End(FIRST)) && group.is_paused());
}

#[test]
fn leader_ends_a_backup_whose_client_is_silent() {
    for (is_resumed, limit) in [(false, LIMIT), (true, IMAGE_IDLE_TIMEOUT)] {
        let mut harness = Harness::new(1, &[1]);
        let group = harness.group(1);
        step(group, BackupCommand::Pause(FIRST, LIMIT));
        if is_resumed {
            step(group, BackupCommand::Resume(FIRST));
        }
        let mut scheduler = LoneScheduler::new(group);
        assert_eq!(scheduler.wake(group, Time::ZERO.plus(limit - Duration::from_millis(1))), None);
        let end = scheduler.wake(group, Time::ZERO.plus(limit));
        assert_eq!(end, Some(Command::Backup(BackupCommand::End(FIRST))));
    }
}

#[test]
fn image_outlasts_writes_and_the_move_of_its_shard() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "old");
    let pairs = back_up(&mut harness, (&[1, 2], None), |harness| {
        put(harness.group(1), 2, "0a", "new");
        harness.assign(0, 2);
        harness.migrate();
        assert_eq!(harness.group(1).group().former().count(), 0);
    });
    assert_eq!(pairs.expect("a backup"), ["0a=old"]);
}

#[test]
fn frozen_copy_counts_only_while_its_new_owner_waits_for_it() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "old");
    put(harness.group(2), 1, "1a", "v");
    harness.change(layer_simulations::direct::joining(&[3]));
    harness.finish_migrations();
    harness.assign(0, 3);
    let config = harness.master.latest().num;
    for gid in 1..=3 {
        assert!(harness.reconfigure(Gid(gid)));
    }
    harness.group(1).apply(freeze(config));
    assert!(!harness.group(1).group().is_serving(ShardId(0)));
    assert_eq!(back_up(&mut harness, (&[1, 2, 3], None), |_| {}).unwrap(), ["0a=old", "1a=v"]);

    harness.finish_migrations();
    put(harness.group(3), 2, "0a", "new");
    assert_eq!(back_up(&mut harness, (&[1, 2, 3], None), |_| {}).unwrap(), ["0a=new", "1a=v"]);
    let failure = back_up(&mut harness, (&[1, 2], None), |_| {});
    assert_eq!(failure, Err(BackupFailed::NoCommonMoment("no group had shard 0".into())));
}

#[test]
fn silent_group_fails_a_backup_only_if_it_is_needed_and_pauses_nobody() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "v");
    assert_eq!(back_up(&mut harness, (&[1, 2, 3], Some(3)), |_| {}).unwrap(), ["0a=v"]);
    let failure = back_up(&mut harness, (&[1, 2], Some(2)), |_| {});
    assert_eq!(failure, Err(BackupFailed::NoCommonMoment("group 2 does not answer".into())));
    assert!(!harness.group(1).is_paused());
}

#[test]
fn later_backup_ends_the_download_of_an_earlier_one() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "v");
    let first = back_up(&mut harness, (&[1, 2], None), |harness| {
        back_up(harness, (&[1, 2], None), |_| {}).expect("the later backup");
    });
    assert_eq!(first, Err(BackupFailed::ImageLost));
}

#[test]
fn every_group_is_read_in_every_round_so_that_none_frees_its_image() {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0a", "v");
    put(harness.group(2), 1, "1a", "v");
    let mut driver = BackupDriver::new(vec![Gid(1), Gid(2)], 2, LIMIT, 0);
    while !driver.requests().is_empty() {
        let requests = driver.requests().into_iter();
        assert_eq!(requests.len(), 2);
        let replies =
            requests.map(|(gid, request)| (gid, deliver_backup(harness.group(gid.0), request)));
        driver.on_replies(replies.collect()).expect("a backup");
    }
}

#[test]
fn wild_id_or_limit_does_no_harm() {
    let mut harness = Harness::new(1, &[1]);
    let group = harness.group(1);
    assert!(!step(group, BackupCommand::End(BackupId { number: u64::MAX, nonce: u64::MAX })));
    assert!(step(group, BackupCommand::Pause(FIRST, Duration::ZERO)));
    assert!(LoneScheduler::new(group).deadline() > Some(Time::ZERO));
}
