//! The protocol core of the view service: request dispatch, recovery and checkpoints.
//!
//! `succession` decides which view may follow (safety). `failure_detector` estimates which servers
//! are alive (liveness).

#![deny(clippy::disallowed_methods)]

use protocol::{Core, Effects, Input, Lsn, Responder, Time};

use crate::{
    message::{Join, JoinReply, Outage, Ping, PingReply, Reply, Request, RequestError, Status},
    view::{MAX_ADDR_LEN, MAX_INHERITED, View, ViewRole},
};
use failure_detector::FailureDetector;

mod failure_detector;
mod succession;

pub use failure_detector::{BACKUP_COOLDOWN, DEAD_PINGS};
pub use succession::{Record, ReplayError, Suspicions, ViewState};

/// The number of log records after which the service writes a checkpoint and truncates its log.
pub const CHECKPOINT_INTERVAL: u64 = 1_000;
/// The largest incarnation or view number in a checkpoint. Counting on from it cannot overflow.
const MAX_COUNTER: u64 = u64::MAX / 2;

/// The I/O-free core of the view service.
///
/// There is no timer. A view changes only while a ping is handled, so the ping's sender receives
/// the new view in the reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ViewService {
    state: ViewState,
    detector: FailureDetector,
    /// [`Outage::OutdatedLog`], once a server has reported a view that the log lacks. All joins and
    /// pings are then rejected, because the members of the logged view may have stale data.
    outdated_log: Option<Outage>,
    /// The time of the last view change or restart.
    view_started_at: Time,
    records_since_checkpoint: u64,
    checkpoint_interval: u64,
    /// Whether the first input has arrived. The core does not know the time before that.
    is_started: bool,
}

impl ViewService {
    /// Rebuilds the service from its log.
    ///
    /// # Errors
    ///
    /// Fails if a record is inconsistent with the preceding ones.
    pub fn recover(records: impl IntoIterator<Item = (Lsn, Record)>) -> Result<Self, ReplayError> {
        // The log may have kept some truncated records. They cannot be replayed without their
        // predecessors, and the next checkpoint includes their effects.
        let records: Vec<_> = records.into_iter().collect();
        let start = records
            .iter()
            .position(|(lsn, record)| *lsn == Lsn(1) || matches!(record, Record::Checkpoint(_)))
            .unwrap_or(0);

        let mut state = ViewState::default();
        let mut records_since_checkpoint = 0;
        for (index, (_, record)) in records.into_iter().skip(start).enumerate() {
            if let Record::Checkpoint(saved) = &record {
                if saved.last_incarnation.0 > MAX_COUNTER || saved.view.number.0 > MAX_COUNTER {
                    return Err(ReplayError { state: Box::new(state), record });
                }
                records_since_checkpoint = 0;
            } else {
                records_since_checkpoint += 1;
            }
            let is_first = index == 0;
            state.replay(record, is_first)?;
        }

        Ok(Self {
            state,
            detector: FailureDetector::default(),
            outdated_log: None,
            view_started_at: Time::ZERO,
            records_since_checkpoint,
            checkpoint_interval: CHECKPOINT_INTERVAL,
            is_started: false,
        })
    }

    /// Sets the number of records between two checkpoints, in place of [`CHECKPOINT_INTERVAL`].
    #[must_use]
    pub fn with_checkpoint_interval(self, records: u64) -> Self {
        Self { checkpoint_interval: records.max(1), ..self }
    }

    /// Returns the persistent state.
    #[must_use]
    pub fn state(&self) -> &ViewState {
        &self.state
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.state.view
    }

    /// Issues a new incarnation to a server that has just started.
    fn on_join(
        &mut self,
        now: Time,
        responder: &Responder,
        join: Join,
        fx: &mut Effects<Self>,
    ) -> Result<JoinReply, RequestError> {
        if responder.peer() != Some(join.node) {
            return Err(RequestError::NodeMismatch);
        }
        if self.outdated_log.is_some() {
            return Err(RequestError::NeverIssued);
        }
        self.detector.check_join(now, &self.state.view, join.node)?;

        let (reply, record) = self.state.issue_incarnation();
        self.save(vec![record], fx);
        Ok(reply)
    }

    /// Notes that the sender is alive, changes the view if the rules allow that, and returns the
    /// current view.
    fn on_ping(
        &mut self,
        now: Time,
        responder: &Responder,
        ping: &Ping,
        fx: &mut Effects<Self>,
    ) -> Result<PingReply, RequestError> {
        self.check_ping(responder, ping)?;
        self.detector.on_ping(now, &self.state.view, ping)?;

        let sender = ping.member();
        let suspicions = self.detector.suspicions(now, self.view(), sender.node);
        let old_view = self.state.view.clone();
        let records = if self.detector.is_awaiting_reconnects(now) {
            // The view stays as it is just after a restart of the service. A server that has not
            // reconnected yet may know that the log is outdated.
            self.state.note_adoption(ping).into_iter().collect()
        } else {
            self.state.on_ping(ping, &suspicions)
        };
        self.save(records, fx);

        if self.state.view.number != old_view.number {
            self.view_started_at = now;
            if ping.is_backup_lost && old_view.role(sender) == ViewRole::Primary {
                self.detector.on_backup_lost(now, &old_view, sender.node);
            }
            fx.output(self.state.view.clone());
        }

        Ok(PingReply { view: self.state.view.clone() })
    }

    /// Checks a ping's sender, size and numbers. If the ping shows that the log is outdated, this
    /// ping and all later joins and pings are rejected.
    fn check_ping(&mut self, responder: &Responder, ping: &Ping) -> Result<(), RequestError> {
        let server = &ping.server;
        if responder.peer() != Some(server.member.node) {
            return Err(RequestError::NodeMismatch);
        }
        if server.addr.len() > MAX_ADDR_LEN || ping.inherited.len() > MAX_INHERITED {
            return Err(RequestError::TooLarge);
        }

        // A view is announced only once it is durable. So if a server knows a view that the log
        // lacks, the log is an old copy.
        if ping.view > self.view().number {
            self.outdated_log =
                Some(Outage::OutdatedLog { server: server.clone(), view: ping.view });
        }
        if self.outdated_log.is_some() {
            return Err(RequestError::NeverIssued);
        }

        self.state.validate_ping(ping)
    }

    fn status(&self, now: Time) -> Status {
        let ViewState { last_incarnation, view, is_adopted, is_acknowledged } = self.state.clone();
        let servers = self.detector.status(now, &view);
        let outage = self.outdated_log.clone().or_else(|| self.detector.outage(now, &self.state));
        let view_age = now.since(self.view_started_at);
        Status { view, is_adopted, is_acknowledged, view_age, last_incarnation, servers, outage }
    }

    /// Saves the records of one request, then a checkpoint if one is due.
    ///
    /// The checkpoint already reflects all of `records`, so it must follow the last of them.
    fn save(&mut self, records: Vec<Record>, fx: &mut Effects<Self>) {
        self.records_since_checkpoint += records.len() as u64;
        for record in records {
            fx.save(record);
        }

        if self.records_since_checkpoint >= self.checkpoint_interval {
            let checkpoint_lsn = fx.save(Record::Checkpoint(self.state.clone()));
            fx.truncate_log(checkpoint_lsn);
            self.records_since_checkpoint = 0;
        }
    }
}

impl Core for ViewService {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    /// A new view, emitted once it is durable.
    type Output = View;

    /// Every reply is held until all saved records are durable, because it may depend on a record
    /// from an earlier step.
    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        if !self.is_started {
            self.is_started = true;
            self.view_started_at = now;
            self.detector = FailureDetector::new(&self.state.view, now);
        }

        let Input::Request { responder, request } = input else { return };
        let reply = match request {
            Request::Join(join) => Reply::Join(self.on_join(now, &responder, join, fx)),
            Request::Ping(ping) => Reply::Ping(self.on_ping(now, &responder, &ping, fx)),
            Request::Get => Reply::View(self.state.view.clone()),
            Request::Status => Reply::Status(self.status(now)),
        };
        fx.reply(responder, reply);
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}
