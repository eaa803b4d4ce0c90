//! Checks the view service: unique views and incarnations, durability and view succession.
//!
//! An incarnation numbers one run of a server process. It supersedes the node's earlier runs.

use protocol::Lsn;
use simulator::{CheckResult, ClusterView, CodeProbes};
use viewservice::{Incarnation, MemberAddr, ViewNum, ViewState};

use super::{Node, PbChecker};
use crate::pb::node::Record;

impl PbChecker {
    /// Checks that a view that the service announces is durable and unique.
    pub(in crate::pb) fn check_announced_view(
        &mut self,
        view: &viewservice::View,
        durable: &[(Lsn, Record)],
    ) -> CheckResult {
        let on_disk = durable.iter().rev().find_map(|(_, record)| match record {
            Record::Service(viewservice::Record::NewView(view)) => Some(view.number),
            Record::Service(viewservice::Record::Checkpoint(checkpoint)) => {
                Some(checkpoint.view.number)
            }
            _ => None,
        });
        if view.number > on_disk.unwrap_or_default() {
            return Err(format!("durability: announced {view}, but the disk has {on_disk:?}"));
        }

        if view.number == ViewNum(0) {
            return Ok(());
        }
        self.views.entry(view.number).or_insert_with(|| view.clone());
        self.check_view_is_unique(view)
    }

    /// Checks that a newly issued incarnation is durable and higher than all earlier ones.
    pub(in crate::pb) fn check_issued_incarnation(
        &mut self,
        incarnation: Incarnation,
        durable: &[(Lsn, Record)],
    ) -> CheckResult {
        let on_disk = durable.iter().rev().find_map(|(_, record)| match record {
            Record::Service(viewservice::Record::IncarnationIssued(issued)) => Some(*issued),
            Record::Service(viewservice::Record::Checkpoint(checkpoint)) => {
                Some(checkpoint.last_incarnation)
            }
            _ => None,
        });
        if incarnation > on_disk.unwrap_or_default() {
            return Err(format!("durability: {incarnation} is issued, the disk has {on_disk:?}"));
        }
        if incarnation <= self.issued {
            return Err(format!(
                "unique incarnations: {incarnation} is issued after {}",
                self.issued
            ));
        }
        self.issued = incarnation;
        Ok(())
    }

    /// Checks the view service's new state against its previous state and its announcements.
    pub(super) fn check_service(
        &mut self,
        state: &ViewState,
        nodes: &ClusterView<'_, Node>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let announced = self.views.last_key_value().map_or(ViewNum(0), |(number, _)| *number);
        if state.view.number < announced || state.last_incarnation < self.issued {
            return Err(format!(
                "unique views: the service is at {} and incarnation {}, but has announced view \
                 {announced} and incarnation {}",
                state.view, state.last_incarnation, self.issued
            ));
        }
        if self.views.contains_key(&state.view.number) {
            self.check_view_is_unique(&state.view)?;
        }

        if let Some(before) = self.view_state.replace(state.clone())
            && before.view != state.view
        {
            self.check_succession(&before, state, nodes, probes)?;
        }
        Ok(())
    }

    /// Checks that `after` is a legal successor of `before`.
    fn check_succession(
        &self,
        before: &ViewState,
        after: &ViewState,
        nodes: &ClusterView<'_, Node>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let violation = |reason: &str| {
            Err(format!("view succession: {} after {}: {reason}", after.view, before.view))
        };
        let members = |view: &viewservice::View| {
            (view.primary.as_ref().map(member), view.backup.as_ref().map(member))
        };
        let (old_primary, old_backup) = members(&before.view);
        let (new_primary, new_backup) = members(&after.view);

        if after.view.number != before.view.number.next() {
            return violation("a view number was skipped");
        }
        if new_primary == old_primary && new_backup == old_backup {
            return violation("the members are unchanged");
        }
        let Some(new_primary) = new_primary else { return violation("there is no primary") };
        let Some(old_primary) = old_primary else { return Ok(()) };

        // The primary stays, and only the backup changes.
        if new_primary == old_primary {
            if let Some(observed) = self.servers.get(&old_primary.node)
                && observed.member == Some(old_primary)
                && observed.view < before.view.number
            {
                return violation("the primary had not adopted the old view");
            }
            return Ok(());
        }

        // A new incarnation of the primary needs the data on its disk.
        if new_primary.supersedes(old_primary) {
            probes.hit("primary recovered from disk");
            if !self.is_durable {
                return violation("the primary restarted empty");
            }
            return Ok(());
        }

        // Otherwise the backup takes over, which must have the whole state.
        if !before.is_acknowledged {
            return violation("the old view was not acknowledged");
        }
        match old_backup {
            Some(backup) if new_primary == backup => {
                let has_restarted = match nodes.core(old_primary.node) {
                    Some(Node::Server(server)) => {
                        server.member().is_some_and(|member| member.supersedes(old_primary))
                    }
                    _ => false,
                };
                if has_restarted && !self.is_durable {
                    probes.hit("primary restarted empty, backup promoted");
                }
                Ok(())
            }
            Some(backup) if new_primary.supersedes(backup) && self.is_durable => {
                probes.hit("backup recovered from disk and took over");
                Ok(())
            }
            _ => violation("the new primary was not in the old view"),
        }
    }
}

fn member(server: &MemberAddr) -> viewservice::Member {
    server.member
}
