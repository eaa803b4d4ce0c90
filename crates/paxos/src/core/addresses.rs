//! Which address of a member counts: that of the membership, or that of [`Config::addresses`].
//!
//! The newer address counts. A node notes each configured address when it first sees that address, and
//! uses it until a later `Move`, the change of the membership that gives a member a new address.
//!
//! - A changed configuration wins over the membership. So a whole group can restart at new addresses,
//!   although its nodes could not reach each other to choose a `Move`.
//! - An unchanged configuration does not undo a `Move`. If n2 is configured at A and then moved to B, a
//!   node that restarts with A still in its configuration calls B.

use std::collections::BTreeMap;

use protocol::NodeId;

use super::{Fx, NodeRecord, NotedAddress};
use crate::{Config, Membership};

/// The addresses that a node has taken from its configuration.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    pub(super) noted: BTreeMap<NodeId, NotedAddress>,
}

impl Addresses {
    /// Notes the new addresses of `config`, and returns the one that counts for each member.
    pub(super) fn update(
        &mut self,
        config: &Config,
        membership: &Membership,
        fx: &mut Fx,
    ) -> BTreeMap<NodeId, String> {
        // A new node's configuration may be older than any `Move`, so its first addresses count as
        // noted in membership 0.
        let noted_in = if self.noted.is_empty() { 0 } else { membership.number };
        let mut has_changed = false;
        for (node, address) in &config.addresses {
            if self.noted.get(node).is_none_or(|noted| noted.address != *address) {
                self.noted.insert(*node, NotedAddress { address: address.clone(), noted_in });
                has_changed = true;
            }
        }
        if has_changed {
            self.save(fx);
        }

        membership
            .members()
            .map(|(node, _)| (node, self.get(node, membership).to_owned()))
            .collect()
    }

    /// Makes the addresses of `config` newer than every `Move` up to `membership`.
    pub(super) fn note_again(&mut self, config: &Config, membership: &Membership) {
        for (node, noted) in &mut self.noted {
            if config.addresses.contains_key(node) {
                noted.noted_in = membership.number;
            }
        }
    }

    /// Returns the address that counts for `node`, which must be a member.
    pub(super) fn get<'a>(&'a self, node: NodeId, membership: &'a Membership) -> &'a str {
        let member = membership.member(node).expect("the node is a member");
        let Some(noted) = self.noted.get(&node) else { return &member.address };

        // A member gives its address up while it swaps with another, and must stay reachable.
        if noted.noted_in >= member.moved_in || member.address.is_empty() {
            &noted.address
        } else {
            &member.address
        }
    }

    pub(super) fn save(&self, fx: &mut Fx) {
        if !self.noted.is_empty() {
            fx.save(NodeRecord::Addresses(self.noted.clone()));
        }
    }
}
