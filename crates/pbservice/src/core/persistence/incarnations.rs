//! The log lists the *incarnations* (runs of this server) that wrote it. After a restart, the
//! server reports these incarnations to the view service in order to inherit their role.

use protocol::Effects;
use viewservice::{Incarnation, MAX_INHERITED};

use super::Persister;
use crate::{core::Replica, message::Record};

impl Persister {
    /// Logs the new incarnation. The first ping is sent only after this record is durable.
    ///
    /// A new log begins with the empty state. If this server is made the first primary and
    /// crashes before learning so, its next incarnation can still take over.
    pub(in crate::core) fn on_joined(
        &mut self,
        incarnation: Incarnation,
        fx: &mut Effects<Replica>,
    ) {
        self.incarnation = Some(incarnation);
        if self.incarnations.is_empty() {
            self.log_empty_start(fx);
        } else if self.is_durable {
            push_incarnation(&mut self.incarnations, incarnation);
            fx.save(Record::Joined(incarnation));
        }
    }

    /// Logs that the state is complete and empty, unless the log already says so.
    pub(in crate::core) fn log_empty_start(&mut self, fx: &mut Effects<Replica>) {
        if !self.is_empty_start_logged
            && let Some(incarnation) = self.reset()
        {
            fx.save(Record::StartedEmpty(incarnation));
            self.is_empty_start_logged = true;
        }
    }

    /// Forgets earlier incarnations and any running checkpoint. Returns the current incarnation, or
    /// `None` if nothing is to be logged.
    pub(super) fn reset(&mut self) -> Option<Incarnation> {
        if !self.is_durable {
            return None;
        }
        let incarnation = self.incarnation?;

        self.incarnations = vec![incarnation];
        self.bytes_since_checkpoint = 0;
        self.checkpoint = None;
        Some(incarnation)
    }
}

/// Appends `incarnation`, dropping the second-oldest entry if the list is full.
///
/// The list should keep the incarnation that the current view names. That is most likely the
/// oldest, which created or received the state, or one of the newest.
pub(super) fn push_incarnation(incarnations: &mut Vec<Incarnation>, incarnation: Incarnation) {
    if incarnations.len() >= MAX_INHERITED {
        incarnations.remove(1);
    }
    incarnations.push(incarnation);
}
