//! The sequence of chosen memberships, and what each node's disk holds of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use protocol::NodeId;

use crate::{Membership, Slot};

/// The memberships of a group, as its durable votes have chosen them.
#[derive(Clone, Debug, Default)]
pub struct Memberships {
    /// Each membership by the slot after its own.
    chosen: BTreeMap<Slot, Arc<Membership>>,
    /// The number of the newest membership in each node's durable log.
    durable: BTreeMap<NodeId, u64>,
}

impl Memberships {
    /// Returns the membership that was chosen last below `slot`, once the group is founded.
    #[must_use]
    pub fn at(&self, slot: Slot) -> Option<&Arc<Membership>> {
        self.chosen.range(..=slot).next_back().map(|(_, membership)| membership)
    }

    /// Returns the membership in which the vote that `node` has just saved in `slot` counts. That is
    /// an older one than [`at`](Self::at) if the leader, and so its voter, has missed a change.
    pub(super) fn of_vote(&self, node: NodeId, slot: Slot) -> Option<&Arc<Membership>> {
        let saved = self.durable.get(&node).copied().unwrap_or(0);
        self.chosen
            .range(..=slot)
            .map(|(_, membership)| membership)
            .rfind(|membership| membership.number <= saved)
    }

    /// Returns the newest membership, once the group is founded.
    #[must_use]
    pub fn newest(&self) -> Option<&Arc<Membership>> {
        self.at(Slot::END)
    }

    /// Returns whether a majority of the voters of `membership` has it, or a newer one, durably.
    #[must_use]
    pub fn is_complete(&self, membership: &Membership) -> bool {
        membership.is_quorum(|voter| {
            self.durable.get(&voter).is_some_and(|saved| *saved >= membership.number)
        })
    }

    /// Checks a membership that `node` uses. The first one with number 0 founds the group.
    pub(super) fn check_used(
        &mut self,
        node: NodeId,
        used: &Arc<Membership>,
    ) -> Result<(), String> {
        if used.number == 0 {
            self.chosen.entry(Slot(0)).or_insert_with(|| Arc::clone(used));
        }

        // Founders may have seen each other at different addresses.
        let is_used = |chosen: &Arc<Membership>| match used.number {
            0 => chosen.group == used.group,
            _ => Arc::ptr_eq(chosen, used) || chosen == used,
        };
        if !self.chosen.values().rev().any(is_used) {
            return Err(format!("one sequence: {node} uses {used}, which is not chosen"));
        }
        Ok(())
    }

    pub(super) fn on_durable(&mut self, node: NodeId, membership: &Membership) {
        self.durable.insert(node, membership.number);
    }

    /// Checks and appends the membership that was just chosen in `slot`.
    pub(super) fn on_chosen(&mut self, slot: Slot, next: &Arc<Membership>) -> Result<(), String> {
        let last = self.newest().expect("only members vote");
        let before: BTreeSet<_> = last.voters.keys().collect();
        let after: BTreeSet<_> = next.voters.keys().collect();
        if next.number != last.number + 1 || before.symmetric_difference(&after).count() > 1 {
            return Err(format!("one sequence: {next} in slot {slot} follows {last}"));
        }

        // An id never returns once it is removed, and never changes its disk.
        for (node, member) in next.members() {
            let earlier: Vec<_> =
                self.chosen.values().filter_map(|chosen| chosen.member(node)).collect();
            let has_returned = last.member(node).is_none() && !earlier.is_empty();
            if has_returned || earlier.iter().any(|listed| listed.disk != member.disk) {
                return Err(format!("one disk: {next} gives the id {node} to another node"));
            }
        }

        self.chosen.insert(slot.next(), Arc::clone(next));
        Ok(())
    }
}
