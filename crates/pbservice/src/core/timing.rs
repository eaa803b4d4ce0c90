//! Liveness: decides when to ping the view service, and when to send or resend a *forward* (a
//! batch for the backup).

use protocol::{CallId, Effects, NodeId, Time};
use viewservice::BackupReport;

use super::{Replica, RoleState, primary::Phase};
use crate::{
    config::FORWARD_BACKOFF,
    message::{ForwardBatch, Request},
};

impl Replica {
    /// Returns the time at which the next ping or forward is due.
    pub(super) fn next_deadline(&self) -> Time {
        let ping_deadline = self.pinger.deadline();
        let RoleState::Primary(primary) = &self.role else { return ping_deadline };

        let has_items_to_send = match primary.phase {
            Phase::Alone | Phase::Deposed(_) => false,
            // The next chunk is queued only when a forward is about to be sent.
            Phase::Transferring(_) => true,
            Phase::FinishingTransfer(_) | Phase::Paired => primary.stream.has_unsent(),
        };
        if has_items_to_send && !primary.stream.has_call_in_flight() {
            ping_deadline.min(primary.stream.retry_at)
        } else {
            ping_deadline
        }
    }

    /// Sends the ping and the forward, if due.
    pub(super) fn on_timer(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.send_ping(now, fx);
        self.send_forward(now, fx);
    }

    /// Sends the next join or ping to the view service, if it is due.
    fn send_ping(&mut self, now: Time, fx: &mut Effects<Self>) {
        let backup = match &self.role {
            RoleState::Primary(primary) => BackupReport {
                is_initialized: primary.is_backup_initialized(),
                is_lost: primary.stream.has_timed_out(now),
            },
            RoleState::Idle | RoleState::Backup(_) => BackupReport::default(),
        };
        // A restarted server reports the view in its log, so that a view service with an outdated
        // log notices.
        let adopted = self.view.number.max(self.persister.view);
        let Some(request) = self.pinger.poll(now, adopted, backup) else { return };

        // `send` holds the ping until earlier records are durable, so the view service suspects a
        // server with a stalled disk.
        let call = fx.send(self.config.view_service, Request::View(request));
        self.pinger.on_sent(call);
    }

    /// Sends the next batch to the backup, unless a forward is in flight or backing off.
    fn send_forward(&mut self, now: Time, fx: &mut Effects<Self>) {
        let RoleState::Primary(primary) = &self.role else { return };
        let Some(from) = self.pinger.member() else { return };
        if !primary.stream.can_send(now) {
            return;
        }

        self.queue_next_chunk(now);

        let RoleState::Primary(primary) = &mut self.role else { return };
        let Some(backup) = &self.view.backup else { return };
        let Some((first, items)) = primary.stream.next_batch() else { return };
        let forward = ForwardBatch { view: self.view.number, from, first, items };
        let call = fx.send_immediately(backup.member.node, forward);
        primary.stream.on_sent(call);
    }

    /// Handles a failed ping or forward.
    pub(super) fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) {
        if to == self.config.view_service {
            self.pinger.on_failed(now, call);
        } else if let RoleState::Primary(primary) = &mut self.role
            && primary.stream.finish_call(call)
        {
            primary.stream.retry_at = now.plus(FORWARD_BACKOFF);
        }
    }
}
