//! What a careless operator does to a healthy store, and what happens to it by bad luck.

use std::{rc::Rc, time::Duration};

use cluster::registry::{FIRST_SET, GroupId};
use futures_util::future::join_all;
use protocol::Gid;
use tokio::time::sleep;
use virtual_hardware::Condition;
use virtual_time::event_log::tell;

use crate::{
    checks::retry,
    faults::{Cut, MAX_PACKET_BYTES, OUTAGES, Outage, within},
    machine::Machine,
    world::{DOWN_AFTER, World, names},
};

/// The operator adds no machines beyond this number of their own accord.
const MAX_MACHINES: usize = 7;
/// The time in which a spare must take over from a node that does not work. One in a crash loop works for
/// a part of it.
const REPLACEMENT_TIME: Duration = DOWN_AFTER.saturating_mul(4);
/// The time in which a node must become ready with a new disk.
const REBUILD_TIME: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Only faults happen.
    Wait,
    Add,
    Remove,
    MoveAddresses,
    Wipe,
    ReplaceDisks,
    MountLate,
    BreakNode,
    CutLinks,
    LoseMajority,
    CutFollowers,
    FailNames,
}

pub const ACTS: [Act; 12] = [
    Act::Wait,
    Act::Add,
    Act::Remove,
    Act::MoveAddresses,
    Act::Wipe,
    Act::ReplaceDisks,
    Act::MountLate,
    Act::BreakNode,
    Act::CutLinks,
    Act::LoseMajority,
    Act::CutFollowers,
    Act::FailNames,
];

impl Act {
    /// Returns whether faults may happen at the same time. The other acts have a check that needs the rest
    /// of the store to work.
    pub fn allows_faults(self) -> bool {
        !matches!(
            self,
            Self::BreakNode
                | Self::CutLinks
                | Self::LoseMajority
                | Self::CutFollowers
                | Self::FailNames
        )
    }
}

impl World {
    /// Performs `act`. `has_faults` says whether faults happen meanwhile.
    pub async fn act(&self, act: Act, has_faults: bool) {
        match act {
            Act::Wait => {}
            Act::Add => self.add().await,
            Act::Remove => self.remove().await,
            Act::MoveAddresses => self.move_addresses().await,
            Act::Wipe => self.wipe(&self.pick(&self.machines())).await,
            Act::ReplaceDisks => self.replace_disks().await,
            Act::MountLate => self.mount_late(has_faults).await,
            Act::BreakNode => self.break_node().await,
            Act::CutLinks => self.cut_links().await,
            Act::LoseMajority => self.lose_majority().await,
            Act::CutFollowers => self.cut_followers().await,
            Act::FailNames => self.fail_names().await,
        }
    }

    /// Adds a node that is in none of the zones `excluded`.
    pub fn add_node(&self, excluded: &[&str]) {
        let machine = self.add_machine(self.new_zone(excluded), self.empty_volume());
        tell(&format!("the operator adds {machine} in zone {:?}", machine.zone.get()));
        self.start(&machine);
    }

    async fn add(&self) {
        for _ in 0..self.pick(&[1, 3]).min(MAX_MACHINES.saturating_sub(self.machines().len())) {
            self.add_node(&[]);
            self.wait_up_to(1000).await;
        }

        // Enough spares form a set after this time, which the faults should meet.
        let has_enough_spares = self.machines_of(None).len() >= self.placement.replicas;
        self.wait_up_to(if has_enough_spares { 12_000 } else { 0 }).await;
    }

    /// Removes up to three nodes without waiting, dead or alive, and may have second thoughts.
    async fn remove(&self) {
        for (index, machine) in self.some_of(self.machines(), 1, 3).iter().enumerate() {
            let (Some(node), Some(mut admin)) = (machine.node(), self.admin().await) else {
                return;
            };
            if index == 0 && self.chance(300) {
                tell(&format!("{machine} is gone for good"));
                self.discard(machine).await;
                self.wait_up_to(3000).await;
            }

            tell(&format!("the operator removes {machine}: {:?}", admin.remove(node).await));
            self.wait_up_to(500).await;
            if self.chance(300) {
                tell(&format!("the operator cancels that: {:?}", admin.cancel_removal(node).await));
            }
        }
    }

    /// Restarts one machine or all of them at new addresses, with their directories.
    async fn move_addresses(&self) {
        let count = self.pick(&[1, usize::MAX]).min(self.machines().len());
        let old = self.some_of(self.machines(), count, count);
        join_all(old.iter().map(|machine| self.discard(machine))).await;

        let new: Vec<_> = old
            .iter()
            .map(|machine| self.add_machine(machine.zone.get(), machine.volume().copy(self.rng())))
            .collect();
        tell(&format!("the operator moves {} to {}", names(&old), names(&new)));

        self.update_join();
        for machine in &new {
            self.start(machine);
            self.wait_up_to(2000).await;
        }
    }

    async fn wipe(&self, machine: &Rc<Machine>) {
        tell(&format!("the operator wipes {machine}"));
        machine.swap_volume(self.empty_volume()).await;
        self.start(machine);
    }

    /// Gives the machines of a set new disks, each as soon as all nodes are ready.
    async fn replace_disks(&self) {
        for machine in self.machines_of(Some(self.random_set())) {
            self.wipe(&machine).await;

            let are_ready = async || {
                // The new node is asked last, so that the operator goes on the moment that it is ready.
                let others =
                    self.machines().into_iter().filter(|other| !Rc::ptr_eq(other, &machine));
                let others = join_all(others.map(async |other| other.obstacles().await)).await;
                others.concat().is_empty() && machine.obstacles().await.is_empty()
            };

            let is_rebuilt = tokio::select! {
                is_rebuilt = within(REBUILD_TIME, are_ready) => is_rebuilt,
                never = machine.check_votes_when_ready() => match never {},
            };
            if !is_rebuilt {
                tell(&format!("the operator gives up: {:?}", machine.obstacles().await));
                return;
            }
        }
    }

    /// Starts some machines without their volumes, and then with them.
    async fn mount_late(&self, has_faults: bool) {
        let join = self.options.borrow().join.clone();
        let (listed, others): (Vec<_>, Vec<_>) =
            self.machines().into_iter().partition(|machine| join.contains(&machine.addr));
        let late = if !has_faults && self.chance(600) {
            listed
        } else {
            self.some_of(self.machines_of(Some(self.random_set())), 1, 2)
        };

        tell(&format!("{} start without their volumes", names(&late)));
        let volumes =
            join_all(late.iter().map(|machine| machine.swap_volume(self.empty_volume()))).await;
        for machine in &late {
            self.start(machine);
        }
        // Empty nodes obey an `init` once they have listened for calls for 3.5 s.
        sleep(Duration::from_millis(4500)).await;
        self.deliver_late_init().await;
        // Only the calls of other nodes can show this `init` to be a mistake.
        if !has_faults && !others.is_empty() {
            self.init_by_mistake().await;
        }
        self.wait_up_to(1500).await;

        tell(&format!("the operator mounts the volumes of {}", names(&late)));
        join_all(late.iter().zip(volumes).map(|(machine, volume)| machine.swap_volume(volume)))
            .await;
        for machine in &late {
            self.start(machine);
            self.wait_up_to(1000).await;
        }
    }

    /// Lets one node fail until a spare has replaced it.
    async fn break_node(&self) {
        if self.machines_of(None).is_empty() {
            // Only a complete set leaves a spare.
            let missing = self.placement.replicas.saturating_sub(self.machines().len());
            for _ in 0..=missing {
                self.add_node(&[]);
            }
        }

        let machine = self.pick(&self.machines_of(Some(self.random_set())));
        let node = machine.node().expect("a node of a set has an id");
        let is_replaced = async || {
            sleep(Duration::from_secs(1)).await;
            let Some(mut admin) = self.admin().await else { return false };
            !admin.overview().await.registry.is_staying(node)
        };
        let check = async {
            assert!(
                within(REPLACEMENT_TIME, is_replaced).await,
                "repair: no spare replaces {machine}"
            );
        };

        // A node with a hung disk is the hardest to notice, because it answers every call.
        let outage = self.pick(&[Outage::Disk(Condition::Hung), self.pick(&OUTAGES)]);
        self.outage(&machine, outage, check).await;
    }

    /// Returns the machine that leads the shards of `set` or, during an election, any machine of the set.
    pub async fn leader_of(&self, set: Gid) -> Rc<Machine> {
        let view = self.admin().await.expect("a node").overview().await;
        let leader =
            view.leader(GroupId::Shards(set)).and_then(|leader| self.machine_of(leader.node));
        leader.unwrap_or_else(|| self.pick(&self.machines_of(Some(set))))
    }

    /// Cuts a follower off from other followers, which no leader notices, and checks meanwhile what the
    /// store claims to survive.
    async fn cut_followers(&self) {
        let set = self.random_set();
        let leader = self.leader_of(set).await;
        let mut followers = self.machines_of(Some(set));
        followers.retain(|machine| !Rc::ptr_eq(machine, &leader));
        let followers = self.some_of(followers, 2, 4);
        let Some((machine, others @ [_, ..])) = followers.split_first() else { return };

        let check = async {
            self.wait_up_to(15_000).await;
            self.check_claims_despite_cut(&leader, machine, others).await;
        };
        let cut = self.pick(&[Cut::Both, Cut::Outward, Cut::Inward]);
        self.partition(machine, others, cut, check).await;
        self.withhold_large_writes(machine).await;
    }

    /// Lets the follower `machine` get heartbeats, but no large write. The observer checks that the store
    /// does not count on that follower.
    async fn withhold_large_writes(&self, machine: &Machine) {
        // So many keys that each set has one of them.
        let keys: Vec<_> = (0..16).map(|number| format!("large {number}")).collect();
        let client = self.operator_client().await;
        let write = async {
            for key in &keys {
                let put = async || client.put(key.clone(), vec![0; 4 * MAX_PACKET_BYTES]).await;
                retry(put).await.expect("a majority gets the write");
            }
            // The observer compares two reports, and needs a few seconds for each.
            sleep(Duration::from_secs(8)).await;
        };
        self.drop_large_packets(machine, write).await;
    }

    /// Lets all name servers fail, and then a leader. The other nodes must go on serving.
    async fn fail_names(&self) {
        let leader = self.leader_of(self.random_set()).await;
        let check = async {
            self.wait_up_to(3000).await;
            tell(&format!("{leader} crashes"));
            leader.crash().await;
            self.check_running_nodes_serve().await;
        };
        self.name_server_outage(&self.machines(), check).await;
        self.start(&leader);
    }

    /// Cuts a leader off from the other sets, if there are any, and then a leader from random machines.
    async fn cut_links(&self) {
        // This leader keeps its majority. Few seeds have this act, so that kind is not left to chance.
        let set = self.random_set();
        let mut outsiders = self.machines();
        outsiders.retain(|other| other.set() != Some(set));
        if outsiders.iter().any(|other| other.is_in_other_set(set)) {
            self.cut_leader(&self.leader_of(set).await, &outsiders).await;
        }

        let leader = self.leader_of(self.random_set()).await;
        let mut others = self.machines();
        others.retain(|other| !Rc::ptr_eq(other, &leader));
        self.cut_leader(&leader, &self.some_of(others, 1, 6)).await;
    }

    /// Cuts `machine` off from `others`, and checks what the ready nodes serve meanwhile.
    async fn cut_leader(&self, machine: &Rc<Machine>, others: &[Rc<Machine>]) {
        let check = async {
            // This transaction locks keys on one side of the cut, and cannot finish.
            let client = machine.client.borrow().clone();
            let touch = join_all(client.iter().map(|client| self.workload.touch_accounts(client)));
            tokio::join!(touch, self.check_ready_nodes_serve(machine, others));
        };
        self.partition(machine, others, Cut::Both, check).await;
    }

    /// Destroys the majority of the disks of a set, or all of a later set. The survivor may have been down for a while.
    async fn lose_majority(&self) {
        let set = self.random_set();
        let count = self.machines_of(Some(set)).len();
        let mut lost = self.some_of(self.machines_of(Some(set)), count, count);
        let survivor = lost.pop().expect("a set has nodes");
        if count == 5 && self.chance(500) {
            lost.pop();
        }

        // Only a survivor without spares stays a lone voter. Few seeds lose a majority, so the seed that begins
        // with this act does not leave that case to chance.
        let leaves_lone_voter = self.episode.get() == 0;
        if !leaves_lone_voter && set != FIRST_SET && self.chance(250) {
            lost.push(survivor);
        } else if self.chance(500) {
            tell(&format!("{survivor} is down"));
            survivor.crash().await;
            // The repair of another set makes configurations that the survivor misses.
            let others = self.machines().into_iter().filter(|other| other.is_in_other_set(set));
            for machine in self.some_of(others.collect(), 1, 1) {
                self.wipe(&machine).await;
                sleep(DOWN_AFTER * 2 / 3).await;
            }
        }

        self.workload.end_history();
        tell(&format!("{} lose their disks", names(&lost)));
        self.lost_set.set(Some(set));
        if leaves_lone_voter || self.chance(500) {
            join_all(lost.iter().map(|machine| self.discard(machine))).await;
            self.update_join();
        } else {
            join_all(lost.iter().map(|machine| machine.crash())).await;
            // If these are all nodes of `--join`, they need the address of another to register.
            self.options.borrow_mut().join = self.addrs();
            join_all(lost.iter().map(|machine| self.wipe(machine))).await;
        }
    }
}
