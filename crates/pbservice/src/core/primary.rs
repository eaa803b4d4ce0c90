//! The primary: it sequences, applies at once, and answers when its backup has it too.

use std::collections::VecDeque;

use protocol::{CallId, Effects, ForkToken, Responder, Time, mutants};
use viewservice::ViewNum;

use super::{
    Replica, RoleState, ignore,
    stream::{AckResult, Stream},
};
use crate::{
    config::{FORWARD_BACKOFF, MAX_PENDING_BYTES, MAX_PENDING_REPLIES},
    item::{Item, Position},
    message::{
        ClientReply, EarlyRejection, ForwardError, ForwardReply, Ignored, Reply, Request,
        RequestError, ServerRole,
    },
    sessions::RequestStatus,
    state::{Outcome, TransferProgress},
};

/// How a primary stands with its backup.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// There is none. Nobody can take this primary's place without its knowing, so it answers by
    /// itself.
    Alone,
    /// It receives the state; so much has been cut. The view is not acknowledged, so nobody can be
    /// promoted out of it, and the primary answers by itself.
    Transferring(TransferProgress),
    /// The last piece stands at this place. From here on everybody waits for the backup.
    FinishingTransfer(Position),
    /// It has everything that was answered before it was asked.
    Paired,
    /// It knows a newer view. Nobody is answered any more.
    Fenced(ViewNum),
}

/// An answer that waits until the backup has the stream up to a place.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PendingReply {
    position: Position,
    responder: Responder,
    reply: Result<ClientReply, RequestError>,
}

impl PendingReply {
    fn size(&self) -> usize {
        match &self.reply {
            Ok(ClientReply::Value(Some(value))) => value.len(),
            _ => 0,
        }
    }
}

/// A primary.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Primary {
    pub(super) phase: Phase,
    pub(super) stream: Stream,
    pending: VecDeque<PendingReply>,
    pending_bytes: usize,
}

impl Primary {
    pub(super) fn new(now: Time, phase: Phase) -> Self {
        let stream = Stream::new(now);
        Self { phase, stream, pending: VecDeque::new(), pending_bytes: 0 }
    }

    pub(super) fn fork(&self, worlds: &ForkToken) -> Self {
        let pending = self.pending.iter().map(|it| PendingReply {
            position: it.position,
            responder: it.responder.fork(worlds),
            reply: it.reply.clone(),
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
            Phase::Paired => ServerRole::Paired,
            Phase::Fenced(_) => ServerRole::Fenced,
        }
    }

    /// Whether the view may be acknowledged: whoever is promoted out of it has everything.
    pub(super) fn is_backup_synced(&self) -> bool {
        match self.phase {
            Phase::Alone | Phase::Paired => true,
            Phase::Transferring(_) | Phase::FinishingTransfer(_) => {
                mutants::is_enabled("acknowledges-during-transfer")
            }
            Phase::Fenced(_) => false,
        }
    }

    pub(super) fn positions(&self) -> (Position, Position) {
        (self.stream.last(), self.stream.acked())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.stream.bytes() + self.pending_bytes
    }

    /// Whether its backup has made no progress for too long.
    pub(super) fn has_lost_backup(&self, now: Time) -> bool {
        self.stream.has_timed_out(now, matches!(self.phase, Phase::Transferring(_)))
    }

    /// The newest view that its backup spoke of, if that ended this primary's service.
    pub(super) fn fenced_by(&self) -> Option<ViewNum> {
        match self.phase {
            Phase::Fenced(known) => Some(known),
            _ => None,
        }
    }

    /// Whether an answer must wait for the backup.
    fn must_wait_for_backup(&self) -> bool {
        matches!(self.phase, Phase::FinishingTransfer(_) | Phase::Paired)
    }

    /// Whether too much waits already. A get puts nothing but a probe into the stream.
    fn is_busy(&self, is_write: bool) -> bool {
        self.pending.len() >= MAX_PENDING_REPLIES
            || self.pending_bytes >= MAX_PENDING_BYTES
            || is_write && self.stream.is_full()
    }

    /// What must reach the backup, if there is one that gets the stream.
    fn push(&mut self, now: Time, item: Item) {
        if !matches!(self.phase, Phase::Alone | Phase::Fenced(_)) {
            self.stream.push(now, item);
        }
    }

    /// An answer that changes nothing still waits for a word of the backup that was asked for
    /// after the request came: the backup may be the primary of a newer view by now.
    fn probe_backup(&mut self, now: Time) {
        if self.must_wait_for_backup() && !self.stream.has_unsent() {
            self.stream.push(now, Item::Probe);
        }
    }

    /// Answers, or waits until it may.
    fn reply(
        &mut self,
        responder: Responder,
        reply: Result<ClientReply, RequestError>,
        fx: &mut Effects<Replica>,
    ) {
        let pending = PendingReply { position: self.stream.last(), responder, reply };
        if self.must_wait_for_backup() {
            self.pending_bytes += pending.size();
            self.pending.push_back(pending);
        } else {
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// Answers everybody whose place the backup has.
    fn release_acked(&mut self, fx: &mut Effects<Replica>) {
        let up_to = self.stream.acked();
        while let Some(pending) = self.pending.pop_front_if(|it| it.position <= up_to) {
            self.pending_bytes -= pending.size();
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// Answers everybody: the primary goes on in a newer view, out of which nobody can be promoted
    /// before it says so.
    pub(super) fn release_all(self, fx: &mut Effects<Replica>) {
        for pending in self.pending {
            fx.reply(pending.responder, Reply::Client(pending.reply));
        }
    }

    /// Tells everybody who waits that it may have happened.
    pub(super) fn fail_pending(&mut self, fx: &mut Effects<Replica>) {
        self.pending_bytes = 0;
        for pending in self.pending.drain(..) {
            fx.reply(pending.responder, Reply::Client(Err(RequestError::Interrupted)));
        }
    }
}

impl Replica {
    /// A client's request, at a primary.
    pub(super) fn on_client_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: Request,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        if primary.is_busy(!matches!(request, Request::Get(_))) {
            return fx.reply_immediately(responder, EarlyRejection::Busy);
        }
        let reply = match request {
            Request::OpenSession(_) => {
                let evict = self.state.sessions().eviction_candidate();
                return self.apply_and_forward(now, responder, Item::OpenSession { evict }, fx);
            }
            Request::Submit(submit) if !submit.command.is_within_limits() => {
                Err(RequestError::TooLarge)
            }
            Request::Submit(submit) => match self.state.classify(submit.session, submit.seq) {
                RequestStatus::New => {
                    let (session, seq, command) = (submit.session, submit.seq, submit.command);
                    let item = Item::Apply { session, seq, command };
                    return self.apply_and_forward(now, responder, item, fx);
                }
                RequestStatus::Duplicate(response) => Ok(ClientReply::Applied(response)),
                RequestStatus::StaleRequest => Err(RequestError::StaleRequest),
                RequestStatus::SessionExpired => Err(RequestError::SessionExpired),
            },
            Request::Get(get) => Ok(ClientReply::Value(self.state.get(&get.key).cloned())),
            Request::Status | Request::Digest | Request::Forward(_) | Request::View(_) => return,
        };
        if mutants::is_enabled("answers-a-get-without-its-backup") {
            return fx.reply(responder, Reply::Client(reply));
        }
        primary.probe_backup(now);
        primary.reply(responder, reply, fx);
    }

    /// Gives an operation its place, applies it, and answers when the backup has it.
    fn apply_and_forward(
        &mut self,
        now: Time,
        responder: Responder,
        item: Item,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        let reply = match self.state.apply(&item) {
            Outcome::SessionOpened(session) => ClientReply::SessionOpened(session),
            Outcome::Applied(response) => ClientReply::Applied(response),
            Outcome::NoResponse => unreachable!("a primary has the whole state"),
        };
        self.persister.log_items(std::slice::from_ref(&item), &self.state, fx);
        primary.push(now, item);
        primary.reply(responder, Ok(reply), fx);
    }

    /// What the backup said to a forward.
    pub(super) fn on_forward_reply(
        &mut self,
        now: Time,
        call: CallId,
        result: Result<ForwardReply, ForwardError>,
        fx: &mut Effects<Self>,
    ) {
        let RoleState::Primary(primary) = &mut self.role else {
            return ignore(Ignored::StaleReply, fx);
        };
        if !primary.stream.finish_call(call) {
            return ignore(Ignored::StaleReply, fx);
        }
        match result {
            Ok(ForwardReply { view, up_to }) if view == self.view.number => {
                if primary.stream.on_ack(now, up_to) == AckResult::Invalid {
                    primary.stream.retry_at = now.plus(FORWARD_BACKOFF);
                    return ignore(Ignored::InvalidAck, fx);
                }
                primary.release_acked(fx);
                if let Phase::FinishingTransfer(last) = primary.phase
                    && last <= up_to
                {
                    // Everything that was answered without the backup stands before the last
                    // piece, and the backup has that: now it may take this primary's place.
                    primary.phase = Phase::Paired;
                    self.pinger.ping_soon();
                }
            }
            Err(ForwardError::StaleView { known, .. }) if known > self.view.number => {
                self.fence(now, known, fx);
                self.pinger.ping_soon();
            }
            Err(_) => primary.stream.retry_at = now.plus(FORWARD_BACKOFF),
            Ok(_) => {
                primary.stream.retry_at = now.plus(FORWARD_BACKOFF);
                ignore(Ignored::StaleReply, fx);
            }
        }
    }

    /// The view is over. Who is primary now, this one cannot know: not a word more.
    pub(super) fn fence(&mut self, now: Time, known: ViewNum, fx: &mut Effects<Self>) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        primary.phase = Phase::Fenced(known);
        primary.stream = Stream::new(now);
        primary.fail_pending(fx);
    }

    /// The next part of the state goes into the stream behind everything that has happened to it.
    pub(super) fn queue_next_chunk(&mut self, now: Time) {
        let RoleState::Primary(primary) = &mut self.role else { return };
        let Phase::Transferring(progress) = &primary.phase else { return };
        if !primary.stream.can_queue_chunk() {
            return;
        }
        let (chunk, progress) = self.state.next_chunk(progress);
        if progress == TransferProgress::Complete && primary.stream.has_chunk() {
            // From the last piece on everybody waits for the backup: not before it has shown that
            // it takes what comes. Or each try to reach one that is cut off would cost its clients
            // as long as it takes to give that up.
            return;
        }
        primary.stream.push(now, chunk);
        primary.phase = match progress {
            TransferProgress::Complete => Phase::FinishingTransfer(primary.stream.last()),
            progress => Phase::Transferring(progress),
        };
    }
}
