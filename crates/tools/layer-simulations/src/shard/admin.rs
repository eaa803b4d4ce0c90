//! Simulated administrators, which add and remove groups and move shards, by script or at random.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use paxosrsm::{Codec, clerk::Clerk};
use protocol::{Gid, NodeId, Time};
use shardmaster::{Change, Command, GroupIdentity, GroupMembers, JoiningGroup, Query, ShardId};

use super::{Callback, Io, Params, ShardedStore, network::SHARDMASTER_TIMEOUT};

/// The identity with which every simulated group starts.
pub const IDENTITY: GroupIdentity = GroupIdentity(0);

/// A request from an administrator to the shardmaster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    Command(Command),
    Query(Query),
}

pub struct Admin {
    /// `None` while a request is in flight.
    clerk: Option<Clerk>,
    pub queue: VecDeque<AdminRequest>,
    /// The reply to the latest request; `None` if it failed.
    pub last_reply: Option<Bytes>,
}

impl Admin {
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.clerk.is_some()
    }
}

impl ShardedStore {
    /// Adds an administrator. The first one also makes the random changes.
    pub fn add_admin(&mut self) -> usize {
        let clerk = Clerk::new(self.params.members(Gid::NONE), self.rng.next_u64(), 0);
        self.admins.push(Admin { clerk: Some(clerk), queue: VecDeque::new(), last_reply: None });
        self.admins.len() - 1
    }

    /// Sends the next queued request of each administrator that has none in flight.
    pub fn run_admins(&mut self, io: &mut Io) {
        if self.admins[0].is_idle()
            && let Some(change) = self.random_change(io.now)
        {
            self.admins[0].queue.push_back(AdminRequest::Command(Command::Change(change)));
        }

        // Scripts depend on every reply, so they retry much longer than random runs.
        let factor = if self.params.change_interval.is_some() { 1 } else { 20 };
        let deadline = io.now.plus(SHARDMASTER_TIMEOUT * factor);
        for index in 0..self.admins.len() {
            self.send_next_admin_request(io, index, deadline);
        }
    }

    /// Sends the next request of an administrator, unless it has none or still waits for a reply.
    fn send_next_admin_request(&mut self, io: &mut Io, index: usize, deadline: Time) {
        let admin = &mut self.admins[index];
        if admin.queue.is_empty() {
            return;
        }
        let Some(mut clerk) = admin.clerk.take() else { return };

        let first = match admin.queue.pop_front().expect("a queued request") {
            AdminRequest::Command(command) => clerk.submit(&command),
            AdminRequest::Query(query) => clerk.query(query.to_bytes()),
        };
        let callback: Callback<_> = Box::new(move |store, _, (clerk, last_reply)| {
            store.admins[index].clerk = Some(clerk);
            store.admins[index].last_reply = last_reply;
        });
        self.retry(io, None, first, clerk, deadline, callback);
    }

    /// Returns the groups that are not in the latest configuration.
    pub fn absent_groups(&self) -> Vec<Gid> {
        let newest = self.maps.values().next_back();
        self.params
            .gids()
            .filter(|gid| newest.is_none_or(|map| !map.groups.contains_key(gid)))
            .collect()
    }

    /// Draws the next change, if one is due. After the fault phase, all groups join.
    fn random_change(&mut self, now: Time) -> Option<Change> {
        let params = &self.params;
        let interval = params.change_interval?;
        let absent = self.absent_groups();

        let is_fault_phase = now < self.fault_phase_end;
        if !absent.is_empty() && (params.has_fixed_groups || !is_fault_phase) {
            return Some(self.join_present(&absent));
        }
        if !is_fault_phase || now < self.next_change {
            return None;
        }
        self.next_change = now.plus(self.rng.between(Duration::ZERO, interval * 2));

        // A random group gets a shard, joins or leaves.
        let gid = Gid(1 + self.rng.below(params.groups.into()) as u32);
        let has_joined_group = absent.len() < params.groups as usize;
        if has_joined_group && (params.has_fixed_groups || self.rng.chance(500)) {
            let shard = ShardId(self.rng.below(params.shards.into()) as u16);
            Some(Change::Move(shard, gid))
        } else if absent.contains(&gid) {
            Some(self.join_present(&[gid]))
        } else {
            Some(Change::Leave { gids: [gid].into(), allow_empty: true })
        }
    }

    /// Returns the change that adds these groups with their present replicas.
    fn join_present(&self, gids: &[Gid]) -> Change {
        let group = |gid: &Gid| {
            let members = with_addresses(self.members(*gid));
            (*gid, JoiningGroup { members, identity: IDENTITY })
        };
        Change::Join(gids.iter().map(group).collect())
    }
}

/// Returns the founders of a group with placeholder addresses.
pub fn members(params: &Params, gid: Gid) -> GroupMembers {
    with_addresses(params.members(gid))
}

fn with_addresses(nodes: Vec<NodeId>) -> GroupMembers {
    nodes.into_iter().map(|node| (node, format!("node:{}", node.0))).collect()
}

/// Returns the change that adds these groups.
pub fn join_change(params: &Params, gids: &[Gid]) -> Change {
    let group = |gid| JoiningGroup { members: members(params, gid), identity: IDENTITY };
    Change::Join(gids.iter().map(|gid| (*gid, group(*gid))).collect())
}
