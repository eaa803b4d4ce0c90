//! Groups that are declared lost, and old copies of groups. A key's first digit is its shard.

use layer_simulations::direct::{drive, joining, trace::describe_group, value};
use paxosrsm::{Service, StateMachine};
use protocol::Rng;
use shardkv::{
    Command, Gid, MigratorCommand, ShardId,
    migrator::{MigratorReply, MigratorRequest},
};
use shardmaster::{Change, Refusal};

use crate::fixture::{Harness, append, b, id, write};

/// Runs the migrators of all groups but `dead`, which does not answer either.
fn migrate_without(harness: &mut Harness, dead: u32) {
    let live = harness.groups.keys().filter(|gid| gid.0 != dead);
    let mut migrators: Vec<_> = live.map(|gid| (*gid, harness.migrator(*gid))).collect();
    for _ in 0..64 {
        for (gid, migrator) in &mut migrators {
            drive(migrator, |request| match request {
                MigratorRequest::RemoteQuery { gid: Gid(to), .. } if to == dead => {
                    MigratorReply::Timeout
                }
                request => harness.run(*gid, request),
            });
        }
    }
}

/// Returns the groups that serve shard 0.
fn servers(harness: &Harness) -> Vec<u32> {
    let serving = harness.groups.iter().filter(|(_, group)| group.shard_for_key(b"0").is_some());
    serving.map(|(gid, _)| gid.0).collect()
}

/// Returns groups 1 to 4 and one shard, which has a key and is with group 1.
fn one_shard() -> Harness {
    let mut harness = Harness::new(1, &[1, 2, 3, 4]);
    write(harness.group(1), id(1, 1), append("0k", "a"));
    harness
}

#[test]
fn shard_of_lost_group_starts_empty_with_higher_versions() {
    let mut harness = one_shard();
    let old_version = harness.group(1).shard_for_key(b"0").unwrap().last_version();
    harness.assign(0, 2);
    migrate_without(&mut harness, 1);
    assert_eq!(servers(&harness), [1], "a group that is only down keeps its shard");
    harness.change(Change::DeclareLost(Gid(1)));
    migrate_without(&mut harness, 1);
    let shard = harness.group(2).shard_for_key(b"0").unwrap();
    assert!(shard.table().is_empty() && shard.last_version() > old_version);

    // The lost group returns, long after it has drained.
    harness.assign(0, 3);
    harness.migrate();
    assert_eq!(servers(&harness), [3]);
    let response = harness.master.apply(shardmaster::Command::Change(joining(&[1])));
    assert_eq!(response, shardmaster::Response::Refused(Refusal::GroupLost(Gid(1))));
}

/// Group 1 dies at a random point of several moves, which the groups follow at different speeds.
#[test]
fn shard_ends_at_one_group_and_keeps_its_keys_unless_the_lost_group_had_it() {
    let runs = simulator::seeds(500, |seed| {
        let mut harness = one_shard();
        let mut rng = Rng::new(seed);

        for _ in 0..rng.below(60) {
            let gid = Gid(1 + rng.below(4) as u32);
            let step = rng.below(6);
            if step == 0 && harness.master.latest().owner(ShardId(0)) != gid {
                harness.assign(0, gid.0);
                simulator::event!("{} assigns the shard to {gid}", harness.master.latest().num);
                continue;
            }
            let what = match step {
                1 => {
                    drive(&mut harness.migrator(gid), |request| harness.run(gid, request));
                    "a round of its migrator"
                }
                2 | 3 if harness.reconfigure(gid) => "a reconfiguration",
                0 | 4 | 5 if harness.step_migration(gid) => "a chunk",
                _ => continue,
            };
            simulator::event!("after {what}, {}", describe_group(&harness.groups[&gid]));
        }

        let is_elsewhere = servers(&harness).iter().any(|gid| *gid != 1);
        harness.change(Change::DeclareLost(Gid(1)));
        migrate_without(&mut harness, 1);
        simulator::event!("group 1 is declared lost, and the other migrators run");
        for group in harness.groups.values() {
            simulator::event!("  {}", describe_group(group));
        }

        let latest = harness.master.latest().clone();
        assert!(harness.overview().is_installed(latest.num), "complete migration: a group waits");
        let mut servers = servers(&harness);
        let owner = latest.owner(ShardId(0));
        servers.retain(|gid| *gid != 1);
        assert!(servers == [owner.0], "complete migration: {owner} is not the only one to serve");

        let is_kept = value(harness.group(owner.0), "0k") == Some(b("a"));
        assert!(
            is_kept || !is_elsewhere,
            "no lost shards: a live group had the key, which is gone"
        );
        is_kept
    });

    let kept = runs.iter().filter(|is_kept| **is_kept).count();
    let lost = runs.len() - kept;
    let is_covered = simulator::has_few_seeds() || (kept >= 50 && lost >= 50);
    simulator::assert_choice(is_covered, "at least 50 runs keep the key, and as many lose it");
}

#[test]
fn old_copy_of_a_group_stops_serving_and_the_present_group_does_not() {
    let mut harness = Harness::new(2, &[1, 2]);
    let old_copy = harness.group(1).clone();
    harness.assign(1, 1);
    harness.migrate();
    let late = MigratorCommand::StopIfBehind(harness.master.latest().num);
    harness.group(1).apply(Command::Migrator(late));
    assert_eq!(servers(&harness), [1]);
    *harness.group(1) = old_copy;
    harness.migrate();
    assert!(servers(&harness).is_empty());
}
