//! The primary: orders and applies requests, forwards them, and replies once the backup has them.
//!
//! **While the backup could be promoted, no reply leaves before the backup has confirmed all that
//! preceded it.** This includes reads, because only the backup can tell that the primary was replaced.
//!
//! A *forward* is one batch sent to the backup. Once a new backup has the full state, the primary
//! *acknowledges the view* to the view service, which may then promote that backup.

use std::collections::VecDeque;

use protocol::{CallId, Effects, ForkToken, Responder, Time};
use viewservice::ViewNum;

use super::{
    Replica, RoleState, ignore,
    stream::{AckResult, Stream},
};
use crate::{
    config::{FORWARD_BACKOFF, MAX_PENDING_BYTES, MAX_PENDING_REPLIES},
    message::{
        ClientReply, Command, EarlyRejection, ForwardAck, ForwardError, ITEM_OVERHEAD, Ignored,
        OpNum, OpenSession, Reply, Request, RequestError, ServerRole, StreamItem, Submit,
    },
    sessions::RequestStatus,
    state::{ApplyOutcome, TransferProgress},
};

/// The state of replication to the backup.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// There is no backup that could be promoted, so replies do not wait.
    Alone,
    /// The state transfer is running. The view is unacknowledged, so the backup cannot be promoted
    /// and replies do not wait.
    Transferring(TransferProgress),
    /// The last chunk is queued at this op number. From now on, replies wait for the backup.
    FinishingTransfer(OpNum),
    /// The backup has every write that was acknowledged to a client.
    Paired,
    /// The view has ended, and requests are rejected. Holds the newest known view number.
    Deposed(ViewNum),
}

/// A reply that waits until the backup has confirmed `op_num`.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PendingReply {
    op_num: OpNum,
    responder: Responder,
    reply: Result<ClientReply, RequestError>,
}

impl PendingReply {
    /// Returns the bytes that count toward [`MAX_PENDING_BYTES`].
    fn size(&self) -> usize {
        match &self.reply {
            Ok(ClientReply::Value(Some(value))) => value.len(),
            _ => 0,
        }
    }
}

/// The state of the primary in one view.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Primary {
    pub(super) phase: Phase,
    pub(super) stream: Stream,
    /// The replies that wait for the backup, oldest first.
    pending: VecDeque<PendingReply>,
    /// The total [size](PendingReply::size) of those replies.
    pending_bytes: usize,
}

impl Replica {
    /// Applies and forwards a new command or the opening of a session. Every other request is answered
    /// from the state, after a round trip to the backup if replies must wait.
    pub(super) fn on_client_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: Request,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &self.role else { return };
        let is_write = !matches!(request, Request::Get(_));
        if primary.is_busy(is_write) {
            fx.reply_immediately(responder, EarlyRejection::Busy);
            return;
        }

        match request {
            Request::OpenSession(OpenSession { nonce }) => {
                // The item names the session to evict, so that the backup evicts the same one.
                let evict = self.state.sessions().eviction_candidate();
                let item = StreamItem::OpenSession { nonce, evict };
                self.apply_and_forward(now, responder, item, fx);
            }
            Request::Submit(submit) => self.on_submit(now, responder, submit, fx),
            Request::Get(get) => {
                let value = self.state.get(&get.key).cloned();
                self.probe_and_reply(now, responder, Ok(ClientReply::Value(value)), fx);
            }
            // `on_request` passes no other request here.
            _ => {}
        }
    }

    /// Applies a command at most once. A retry gets the response that its session has stored.
    fn on_submit(
        &mut self,
        now: Time,
        responder: Responder,
        submit: Submit,
        fx: &mut Effects<Self>,
    ) {
        if !submit.command.is_within_limits() {
            self.probe_and_reply(now, responder, Err(RequestError::TooLarge), fx);
            return;
        }

        let reply = match self.state.classify(submit.session, submit.seq) {
            RequestStatus::New => {
                self.on_new_command(now, responder, submit, fx);
                return;
            }
            RequestStatus::Duplicate(response) => Ok(ClientReply::Applied(response)),
            RequestStatus::StaleRequest => Err(RequestError::StaleRequest),
            RequestStatus::SessionExpired => Err(RequestError::SessionExpired),
        };
        // Even a retry waits for the backup, which may not have received the first attempt yet.
        self.probe_and_reply(now, responder, reply, fx);
    }

    /// Applies a command that was not applied before, if the disk has space for the command.
    fn on_new_command(
        &mut self,
        now: Time,
        responder: Responder,
        submit: Submit,
        fx: &mut Effects<Self>,
    ) {
        let Submit { session, seq, command } = submit;
        let has_budget = self.budget.try_spend(ITEM_OVERHEAD + command.size());

        // A delete is always accepted, because deletes are the way to free space.
        if has_budget || matches!(command, Command::Delete(_)) {
            let item = StreamItem::Apply { session, seq, command };
            self.apply_and_forward(now, responder, item, fx);
        } else if self.budget.is_full() {
            self.probe_and_reply(now, responder, Err(RequestError::NoSpace(self.config.me)), fx);
        } else {
            // The next measurement of the disk refills the budget.
            fx.reply_immediately(responder, EarlyRejection::Busy);
        }
    }

    /// Schedules the reply to a request that has changed nothing. If replies must wait, the backup
    /// first has to confirm that this server is still the primary.
    fn probe_and_reply(
        &mut self,
        now: Time,
        responder: Responder,
        reply: Result<ClientReply, RequestError>,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        primary.probe_backup(now);
        primary.reply(responder, reply, fx);
    }

    /// Applies and logs `item`, queues it for the backup, and schedules the reply.
    fn apply_and_forward(
        &mut self,
        now: Time,
        responder: Responder,
        item: StreamItem,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        let reply = match self.state.apply(&item) {
            ApplyOutcome::SessionOpened(session) => ClientReply::SessionOpened(session),
            ApplyOutcome::Applied(response) => ClientReply::Applied(response),
            ApplyOutcome::NoResponse => unreachable!("a primary has the complete state"),
        };

        self.persister.log_items(std::slice::from_ref(&item), &self.state, fx);
        primary.push(now, item);
        primary.reply(responder, Ok(reply), fx);
    }

    /// Handles the backup's reply to a forward. Only the reply to the
    /// [call in flight](Stream::finish_call) counts.
    ///
    /// - A [valid](Stream::on_ack) confirmation in this view releases the replies that it covers.
    ///   If it covers the last chunk, the transfer is finished.
    /// - A backup that knows a newer view than this primary [deposes](Self::depose) it.
    /// - After any other reply, the forward is [repeated](Stream::retry_at) in [`FORWARD_BACKOFF`].
    pub(super) fn on_forward_reply(
        &mut self,
        now: Time,
        call: CallId,
        result: Result<ForwardAck, ForwardError>,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else {
            ignore(Ignored::StaleReply, fx);
            return;
        };
        if !primary.stream.finish_call(call) {
            ignore(Ignored::StaleReply, fx);
            return;
        }

        match result {
            Ok(ForwardAck { view, up_to }) if view == self.view.number => {
                if primary.stream.on_ack(now, up_to) == AckResult::Invalid {
                    primary.stream.retry_at = now.plus(FORWARD_BACKOFF);
                    ignore(Ignored::InvalidAck, fx);
                    return;
                }

                primary.release_confirmed(fx);
                if let Phase::FinishingTransfer(last) = primary.phase
                    && last <= up_to
                {
                    // Every write acknowledged without the backup precedes the last chunk, so the
                    // backup may now be promoted.
                    primary.phase = Phase::Paired;
                    self.pinger.ping_soon();
                }
            }
            Err(ForwardError::StaleView { known, .. }) if known > self.view.number => {
                self.depose(now, known, fx);
                self.pinger.ping_soon();
            }
            Err(_) => primary.stream.retry_at = now.plus(FORWARD_BACKOFF),
            // The confirmation belongs to another view.
            Ok(_) => {
                primary.stream.retry_at = now.plus(FORWARD_BACKOFF);
                ignore(Ignored::StaleReply, fx);
            }
        }
    }

    /// Stops serving, because another server may be primary by now.
    fn depose(&mut self, now: Time, known: ViewNum, fx: &mut Effects<Self>) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        primary.phase = Phase::Deposed(known);
        primary.stream = Stream::new(now);
        primary.fail_pending(fx);
    }

    /// Queues the next chunk of the state. In the stream, the chunk follows all operations whose
    /// effects it contains.
    pub(super) fn queue_next_chunk(&mut self, now: Time) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        let Phase::Transferring(progress) = &primary.phase else { return };
        if !primary.stream.can_queue_chunk() {
            return;
        }

        let (chunk, progress) = self.state.next_chunk(progress);
        if progress == TransferProgress::Complete && primary.stream.has_chunk() {
            // Hold the last chunk back until the backup has confirmed the earlier chunks. Replies
            // wait for the backup once the last chunk is queued, so an unreachable backup would
            // otherwise block clients until that backup times out.
            return;
        }

        primary.stream.push(now, chunk);
        primary.phase = match progress {
            TransferProgress::Complete => Phase::FinishingTransfer(primary.stream.last()),
            progress => Phase::Transferring(progress),
        };
    }
}

impl Primary {
    pub(super) fn new(now: Time, phase: Phase) -> Self {
        Self { phase, stream: Stream::new(now), pending: VecDeque::new(), pending_bytes: 0 }
    }

    /// Replies now or, if replies must wait, [once](Self::push_pending) the backup has everything
    /// queued so far.
    fn reply(
        &mut self,
        responder: Responder,
        reply: Result<ClientReply, RequestError>,
        fx: &mut Effects<Replica>,
    ) {
        let pending = PendingReply { op_num: self.stream.last(), responder, reply };
        if self.must_wait_for_backup() {
            self.push_pending(pending);
        } else {
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// Returns whether replies must wait in this [`Phase`]: the backup has, or is about to have, the
    /// full state.
    fn must_wait_for_backup(&self) -> bool {
        matches!(self.phase, Phase::FinishingTransfer(_) | Phase::Paired)
    }

    /// [Removes](Self::pop_pending_if) and sends all pending replies whose op number
    /// the backup has confirmed.
    fn release_confirmed(&mut self, fx: &mut Effects<Replica>) {
        let up_to = self.stream.confirmed();
        while let Some(pending) = self.pop_pending_if(|entry| entry.op_num <= up_to) {
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// If replies must wait, ensures that the stream ends with an unsent item, if need be a probe.
    ///
    /// Even a read must wait for a forward sent after it arrived, because the backup may have been
    /// promoted.
    fn probe_backup(&mut self, now: Time) {
        if self.must_wait_for_backup() && !self.stream.has_unsent() {
            self.stream.push(now, StreamItem::Probe);
        }
    }

    /// Adds a pending reply, and counts its bytes.
    fn push_pending(&mut self, pending: PendingReply) {
        self.pending_bytes += pending.size();
        self.pending.push_back(pending);
    }

    /// Removes the oldest pending reply if it `is_due`.
    fn pop_pending_if(&mut self, is_due: impl Fn(&PendingReply) -> bool) -> Option<PendingReply> {
        let pending = self.pending.pop_front_if(|entry| is_due(entry))?;
        self.pending_bytes -= pending.size();
        Some(pending)
    }

    /// Queues `item` for the backup, if there is one.
    fn push(&mut self, now: Time, item: StreamItem) {
        if !matches!(self.phase, Phase::Alone | Phase::Deposed(_)) {
            self.stream.push(now, item);
        }
    }

    pub(super) fn fork(&self, token: &ForkToken) -> Self {
        let pending = self.pending.iter().map(|entry| PendingReply {
            op_num: entry.op_num,
            responder: entry.responder.fork(token),
            reply: entry.reply.clone(),
        });
        Self {
            phase: self.phase.clone(),
            stream: self.stream.clone(),
            pending: pending.collect(),
            pending_bytes: self.pending_bytes,
        }
    }

    pub(super) fn role(&self) -> ServerRole {
        match self.phase {
            Phase::Alone => ServerRole::Alone,
            Phase::Transferring(_) | Phase::FinishingTransfer(_) => ServerRole::Transferring,
            Phase::Paired => ServerRole::PairedPrimary,
            Phase::Deposed(_) => ServerRole::Deposed,
        }
    }

    /// Returns whether the view may be acknowledged, which allows the backup's promotion. The primary
    /// must still serve, and its backup, if any, must have confirmed the full state.
    pub(super) fn is_backup_initialized(&self) -> bool {
        match self.phase {
            Phase::Alone | Phase::Paired => true,
            Phase::Transferring(_) | Phase::FinishingTransfer(_) | Phase::Deposed(_) => false,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.stream.bytes() + self.pending_bytes
    }

    /// Returns the newest known view number if this primary is deposed.
    pub(super) fn deposed_by(&self) -> Option<ViewNum> {
        match self.phase {
            Phase::Deposed(known) => Some(known),
            _ => None,
        }
    }

    /// Returns whether a queue is full. Gets ignore the stream's limit, since they add at most an
    /// empty [`StreamItem::Probe`].
    fn is_busy(&self, is_write: bool) -> bool {
        self.pending.len() >= MAX_PENDING_REPLIES
            || self.pending_bytes >= MAX_PENDING_BYTES
            || (is_write && self.stream.is_full())
    }

    /// Sends all pending replies when this server stays primary in a newer view.
    ///
    /// This is safe because the new backup cannot be promoted until it has the full state.
    pub(super) fn release_all(self, fx: &mut Effects<Replica>) {
        for pending in self.pending {
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// Fails all pending requests with an unknown outcome.
    pub(super) fn fail_pending(&mut self, fx: &mut Effects<Replica>) {
        self.pending_bytes = 0;
        for pending in self.pending.drain(..) {
            fx.reply(pending.responder, Reply::Client(Err(RequestError::Interrupted)));
        }
    }
}
