//! A new view: what this server becomes, and what becomes of those who wait at it.

use protocol::{Effects, Time};
use viewservice::{Role, View, ViewNum};

use super::{
    Replica, RoleState, ignore,
    primary::{Phase, Primary},
};
use crate::{
    item::Position,
    message::{Ignored, Output},
    state::{State, TransferProgress},
};

/// The only view whose primary may start without state.
const FIRST_VIEW: ViewNum = ViewNum(1);

impl Replica {
    /// Adopts `view` if it is newer than the current one, and switches role.
    pub(super) fn on_view(&mut self, now: Time, view: View, fx: &mut Effects<Self>) {
        if view.number <= self.view.number {
            if view.number < self.view.number {
                ignore(Ignored::OldView, fx);
            }
            return;
        }
        let role = self.member().map_or(Role::Idle, |member| view.role(member));
        fx.output_immediately(Output::ViewAdopted(view.clone()));
        self.view = view;
        let old_role = std::mem::replace(&mut self.role, RoleState::Idle);
        match role {
            Role::Primary => self.become_primary(now, old_role, fx),
            Role::Backup => {
                step_down(old_role, fx);
                // The local state is from an older view. The primary will send its own.
                self.state = State::missing();
                self.persister.log_wipe(fx);
                self.role = RoleState::Backup(Position(0));
            }
            Role::Idle => {
                if old_role != RoleState::Idle {
                    // The state becomes stale from now on and must never be served again.
                    self.state = State::missing();
                }
                step_down(old_role, fx);
            }
        }
        self.pinger.ping_soon();
    }

    fn become_primary(&mut self, now: Time, old_role: RoleState, fx: &mut Effects<Self>) {
        if self.view.number == FIRST_VIEW && !self.state.is_complete() {
            self.state = State::empty();
            self.persister.log_init(fx);
        }
        // Data in the first view must come from a different view service. Other servers may have
        // newer data, so an operator has to decide.
        let has_foreign_state = self.view.number == FIRST_VIEW && !self.state.is_unused();
        if !self.state.is_complete() || has_foreign_state {
            step_down(old_role, fx);
            fx.output_immediately(Output::MissingState(self.view.number));
            return;
        }
        let is_alone = self.view.backup.is_none();
        let phase =
            if is_alone { Phase::Alone } else { Phase::Transferring(TransferProgress::start()) };
        let mut primary = Primary::new(now, phase);
        if !is_alone {
            primary.stream.push(now, self.state.begin_transfer());
        }
        match old_role {
            // No other server has been primary in between, and none can be until this server
            // acknowledges the new view.
            RoleState::Primary(old) => old.release_all(fx),
            RoleState::Idle | RoleState::Backup(_) => {}
        }
        self.role = RoleState::Primary(primary);
    }
}

/// Fails the pending requests if the server was primary.
fn step_down(old_role: RoleState, fx: &mut Effects<Replica>) {
    if let RoleState::Primary(mut primary) = old_role {
        primary.fail_pending(fx);
    }
}
