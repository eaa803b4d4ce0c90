//! Health and recovery from a lost majority, with real nodes in virtual time.

use std::{assert_matches, time::Duration};

use cluster::{
    Client, RecoveryError,
    health::HealthLevel,
    inspect,
    recovery::{Assurances, Recovery},
};
use protocol::Gid;
use shardmaster::ConfigNum;
use tokio::time::sleep;
use wal::Disk;

use crate::{
    simulation::{Simulation, TIMEOUT, addr, host},
    storage::open_stopped,
};

async fn prepare(simulation: &Simulation, machine: u16) -> Result<Recovery, RecoveryError> {
    let node = open_stopped(simulation.volume(machine))?;
    node.prepare(&simulation.network(&host(machine)), &[], TIMEOUT).await
}

async fn health(simulation: &Simulation) -> HealthLevel {
    inspect::cluster(&simulation.network("operator"), &[1, 2, 3].map(addr), None, TIMEOUT)
        .await
        .health
        .level
}

/// Recovers `survivor`, and starts all three machines, the others with empty disks.
async fn go_on_from(simulation: &mut Simulation, survivor: u16) {
    prepare(simulation, survivor).await.unwrap().save().unwrap();
    // What `save` has written must survive a power failure.
    simulation.kill(survivor).await;
    simulation.remove_volumes_except(&[survivor]);
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(3, 1).await;
}

#[virtual_time::test]
async fn survivor_keeps_a_write_for_which_it_has_only_voted() {
    for (survivor, other) in [(1, 2), (2, 1)] {
        let mut simulation = Simulation::with(3, 1).await;
        simulation.kill(3).await;
        // Both others vote for this write, and the follower does not learn that it is chosen.
        simulation.client().await.put("key", "value").await.unwrap();
        simulation.kill(survivor).await;
        simulation.kill(other).await;
        go_on_from(&mut simulation, survivor).await;
        assert_eq!(simulation.client().await.get("key").await.unwrap(), Some("value".into()));
    }
}

#[virtual_time::test]
async fn recovered_store_is_healthy_and_issues_no_version_again() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(3).await;
    let lost = simulation.client().await.put("key", "lost").await.unwrap();
    assert_eq!(health(&simulation).await, HealthLevel::Degraded);
    simulation.kill(1).await;
    assert_eq!(health(&simulation).await, HealthLevel::NotServing);
    assert!(matches!(prepare(&simulation, 3).await, Err(RecoveryError::MemberIsUp(_))));

    simulation.kill(2).await;
    go_on_from(&mut simulation, 3).await;
    assert_eq!(health(&simulation).await, HealthLevel::Healthy);
    let client = simulation.client().await;
    assert_eq!(client.get("key").await.unwrap(), None);
    assert!(client.put("key", "new").await.unwrap() > lost);
}

#[virtual_time::test]
async fn survivor_without_the_snapshot_of_its_log_is_refused() {
    let mut simulation = Simulation::with(3, 1).await;
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    // After a recovery, the log begins at a snapshot.
    prepare(&simulation, 1).await.unwrap().save().unwrap();
    let disk = simulation.volume(1).disk("group-1");
    for name in disk.list().unwrap().iter().filter(|name| name.starts_with("snap-")) {
        disk.remove(name).unwrap();
    }
    let error = prepare(&simulation, 1).await.err().expect("an empty state is refused");
    assert!(error.to_string().contains("snapshot"), "{error}");
}

/// Six nodes with one key in each of the first shards of two groups, of which `survivor` is down.
struct Behind {
    simulation: Simulation,
    master: shardmaster::Client,
    /// The machines of the set to be recovered. The first is the survivor.
    machines: Vec<u16>,
}

impl Behind {
    /// Writes `KEYS`, and then stops one node of the set `gid`.
    async fn new(gid: Gid) -> Self {
        let mut simulation = Simulation::with(6, 2).await;
        let client = simulation.client().await;
        let admin = simulation.admin().await;
        for key in KEYS {
            client.put(key, "old").await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        let registry = admin.registry();
        let machine =
            |node| (1..=6).find(|machine| addr(*machine).as_str() == registry.nodes[&node].address);
        let machines: Vec<_> = registry.nodes_of(gid).filter_map(machine).collect();
        simulation.kill(machines[0]).await;
        let master =
            shardmaster::Connections::new(simulation.network("operator"), admin.first_set(), 0);
        Self { simulation, master: shardmaster::Client::new(master, 0), machines }
    }

    async fn keys_of(&mut self, gid: Gid) -> Vec<&'static str> {
        let map = self.master.map(None).await.unwrap();
        KEYS.into_iter().filter(|key| map.owner(map.shard_of(key.as_bytes())) == gid).collect()
    }

    async fn assign(&mut self, key: &str, gid: Gid) -> ConfigNum {
        let shard = self.master.map(None).await.unwrap().shard_of(key.as_bytes());
        self.master.move_shard(shard, gid).await.unwrap()
    }

    /// Moves the shard of `key`, and waits until the old owner has dropped it.
    async fn move_for_good(&mut self, key: &str, gid: Gid) {
        let config = self.assign(key, gid).await;
        assert!(self.master.wait_until_installed(config, TIMEOUT).await.unwrap());
        sleep(Duration::from_millis(200)).await;
    }

    async fn lose_majority(&mut self) {
        for machine in &self.machines[1..] {
            self.simulation.kill(*machine).await;
        }
    }

    /// Recovers the survivor, and waits until every shard has arrived.
    async fn recover(&mut self) -> Client {
        prepare(&self.simulation, self.machines[0]).await.unwrap().save().unwrap();
        self.simulation.start(self.machines[0]).await;
        let latest = self.master.map(None).await.unwrap().num;
        assert!(self.master.wait_until_installed(latest, TIMEOUT).await.unwrap());
        self.simulation.client().await
    }
}

const KEYS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

#[virtual_time::test]
async fn survivor_keeps_its_keys_however_many_configurations_it_has_missed() {
    for (own, other) in [(Gid(1), Gid(2)), (Gid(2), Gid(1))] {
        let mut cluster = Behind::new(own).await;
        let ours = cluster.keys_of(own).await;
        let theirs = cluster.keys_of(other).await;
        cluster.move_for_good(ours[0], other).await;
        cluster.simulation.client().await.put(ours[0], "new").await.unwrap();
        for _ in 0..=shardmaster::limits::MIN_RETAINED_CONFIGS / 2 {
            cluster.move_for_good(theirs[0], own).await;
            cluster.move_for_good(theirs[0], other).await;
        }
        cluster.lose_majority().await;
        let client = cluster.recover().await;
        for key in KEYS {
            let expected = if key == ours[0] { "new" } else { "old" };
            assert_eq!(client.get(key).await.unwrap(), Some(expected.into()), "{key} of {own}");
        }
    }
}

#[virtual_time::test]
async fn survivor_fetches_a_shard_that_had_left_and_was_about_to_return() {
    let mut cluster = Behind::new(Gid(1)).await;
    let key = cluster.keys_of(Gid(1)).await[0];
    cluster.move_for_good(key, Gid(2)).await;
    cluster.simulation.client().await.put(key, "new").await.unwrap();
    // Group 2 learns of the return, and no chunk of the shard reaches group 1.
    let slow = |simulation: &Simulation, delay| {
        for (from, to) in (1..=6).flat_map(|from| cluster.machines.iter().map(move |to| (from, to)))
        {
            if !cluster.machines.contains(&from) {
                simulation.delay(&format!("db{from}"), &format!("db{to}"), delay);
            }
        }
    };
    slow(&cluster.simulation, Duration::from_millis(300));
    cluster.assign(key, Gid(1)).await;
    sleep(Duration::from_millis(600)).await;
    cluster.lose_majority().await;
    cluster.simulation.hardware.repair();
    assert_eq!(cluster.recover().await.get(key).await.unwrap(), Some("new".into()));
}

#[virtual_time::test]
async fn survivor_takes_nothing_from_another_cluster_at_the_same_addresses() {
    let mut own = Simulation::with(3, 1).await;
    add_second_set(&mut own).await;
    for machine in 1..=6 {
        own.kill(machine).await;
    }
    let mut other = Simulation::with(3, 1).await;
    add_second_set(&mut other).await;
    // The survivors' directories are read on the network of the other cluster.
    let prepare = async |machine| {
        let assurances = Assurances { has_no_later_nodes: true, ..Assurances::default() };
        let node = open_stopped(own.volume(machine))?.with_assurances(assurances);
        node.prepare(&other.network("operator"), &[], Duration::from_secs(1)).await
    };

    let remarks = prepare(1).await.unwrap().remarks().join("\n");
    let error = prepare(4).await.err().expect("its shardmaster is down");
    let text = format!("{remarks}\n{error}");
    for part in ["no other node answers", "these groups do not answer", "another cluster"] {
        assert!(text.contains(part), "{text}");
    }
}

#[virtual_time::test]
async fn survivor_hears_of_the_nodes_that_have_joined_since_it_stopped() {
    let mut simulation = Simulation::with(3, 1).await;
    simulation.kill(3).await;
    let stopped = simulation.copy(&simulation.volume(3));
    simulation.start(3).await;
    add_second_set(&mut simulation).await;
    let client = simulation.client().await;
    for key in KEYS {
        client.put(key, "v").await.unwrap();
    }
    let map = client.store().shardkv().latest_map().await.unwrap();
    let in_second_set =
        KEYS.into_iter().find(|key| map.owner(map.shard_of(key.as_bytes())) == Gid(2));
    for machine in 1..=3 {
        simulation.kill(machine).await;
    }
    simulation.insert_volume(3, stopped);

    // Where the calls to the survivor do not arrive, silence is no evidence.
    let taken = simulation.network("db3").listen(&addr(3)).await.unwrap();
    let result = prepare(&simulation, 3).await.map(drop);
    assert_matches!(result, Err(RecoveryError::Unreachable(text)) if text.contains("--no-later-nodes"));
    drop(taken);

    prepare(&simulation, 3).await.unwrap().save().unwrap();
    simulation.start(3).await;
    sleep(Duration::from_secs(15)).await;
    let value = simulation.client().await.get(in_second_set.unwrap()).await;
    assert_eq!(value.unwrap(), Some("v".into()));
}

#[virtual_time::test]
async fn recovered_store_serves_keys_at_once_and_locks_after_the_longest_lease() {
    let minute = Duration::from_secs(60);
    for (longest_lease, shown) in [(None, "120 min"), (Some(3 * minute), "3 min")] {
        let mut simulation = Simulation::with(3, 1).await;
        for machine in 1..=3 {
            simulation.kill(machine).await;
        }
        let assurances = Assurances { longest_lease, ..Assurances::default() };
        let node = open_stopped(simulation.volume(3)).unwrap().with_assurances(assurances);
        node.prepare(&simulation.network("db3"), &[], TIMEOUT).await.unwrap().save().unwrap();
        simulation.start(3).await;

        let client = simulation.client().await;
        client.put("key", "value").await.unwrap();
        let refusal = client.lock_session(minute).await.err().expect("no session").to_string();
        assert!(refusal.contains("was recovered"), "{refusal}");
        let status = simulation.status().await;
        assert!(status.contains(&format!("no lock is granted for another {shown}")), "{status}");

        sleep(3 * minute - Duration::from_secs(15)).await;
        assert!(client.lock_session(minute).await.is_err());
        sleep(minute / 2).await;
        assert_eq!(client.lock_session(minute).await.is_ok(), longest_lease.is_some());
    }
}

/// Starts the machines 4 to 6 one by one, so that each node gets the number of its machine as its id.
async fn add_second_set(simulation: &mut Simulation) {
    for machine in 4..=6 {
        simulation.start(machine).await;
        simulation.wait_for_layout(machine.into(), usize::from(machine / 3)).await;
    }

    // A shard that is still on its way would be lost with the first set.
    let first_set = simulation.admin().await.first_set();
    let master = shardmaster::Connections::new(simulation.network("operator"), first_set, 0);
    let mut master = shardmaster::Client::new(master, 0);
    let latest = master.map(None).await.unwrap();
    assert!(latest.groups.contains_key(&Gid(2)));
    assert!(master.wait_until_installed(latest.num, TIMEOUT).await.unwrap());
    sleep(Duration::from_millis(200)).await;
}
