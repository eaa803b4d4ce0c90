//! One node: its desk, its disk, its clock, and the twin that it is compared with.

use protocol::{Action, CallId, Core, Lsn, NodeId, RawNode, Time};

use super::Record;

/// How a node's own clock runs. It never goes back and never jumps, but it may be slow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// When it last changed its pace, in the world's time.
    changed_at: Time,
    /// What it showed then.
    local_at_change: Time,
    /// The world's nanoseconds for one of its own.
    slowdown: u32,
}

impl Clock {
    /// What it shows now.
    pub(crate) fn local_time(&self, now: Time) -> Time {
        self.local_at_change.plus(now.since(self.changed_at) / self.slowdown)
    }

    /// When it will show `at`.
    pub(crate) fn global_time(&self, at: Time) -> Time {
        if at <= self.local_at_change {
            self.changed_at
        } else {
            self.changed_at.plus(at.since(self.local_at_change) * self.slowdown)
        }
    }

    /// It goes on at another pace.
    pub(crate) fn set_slowdown(&mut self, now: Time, slowdown: u32) {
        *self = Self { changed_at: now, local_at_change: self.local_time(now), slowdown };
    }
}

/// A word that may leave, and what the twin announced in its place.
type NextAction<C> = (Option<Action<C>>, Option<<C as Core>::Output>);

pub(crate) struct SimNode<C: Core> {
    pub(super) raw_node: Option<RawNode<C>>,
    /// The same node once more: born of the same records, told the same. Whatever it does
    /// otherwise is not determined by what it was told.
    pub(super) twin: Option<RawNode<C>>,
    /// What a crash cannot take.
    pub(super) durable: Vec<Record<C>>,
    /// Saved, and not durable yet.
    pub(super) pending: Vec<Record<C>>,
    pub(super) saved: Lsn,
    pub(super) is_syncing: bool,
    pub(super) sync_started_at: Time,
    pub(super) is_disk_stalled: bool,
    /// Its disk is not there: it must not start without it.
    pub(super) is_disk_lost: bool,
    pub(super) incarnation: u64,
    /// In the world's time.
    pub(super) wake_at: Option<Time>,
    /// It is slow, and its alarm, gone off, waits its turn.
    pub(super) is_wake_queued: bool,
    pub(super) paused_until: Time,
    pub(super) slow_disk_until: Time,
    /// How many times slower than usual it works.
    pub(super) slowdown: u32,
    /// It is busy with earlier events until then.
    pub(super) busy_until: Time,
    pub(super) clock: Clock,
}

impl<C: Core> SimNode<C> {
    pub(super) fn new() -> Self {
        Self {
            raw_node: None,
            twin: None,
            durable: Vec::new(),
            pending: Vec::new(),
            saved: Lsn(0),
            is_syncing: false,
            sync_started_at: Time::ZERO,
            is_disk_stalled: false,
            is_disk_lost: false,
            incarnation: 0,
            wake_at: None,
            is_wake_queued: false,
            paused_until: Time::ZERO,
            slow_disk_until: Time::ZERO,
            slowdown: 1,
            busy_until: Time::ZERO,
            clock: Clock { changed_at: Time::ZERO, local_at_change: Time::ZERO, slowdown: 1 },
        }
    }

    /// Gives `input` to the desk and to its twin, at the node's local time. False if it is down.
    fn step_with_twin<T: Clone>(
        &mut self,
        now: Time,
        input: T,
        step: impl Fn(&mut RawNode<C>, Time, T),
    ) -> bool {
        let now = self.clock.local_time(now);
        if let Some(twin) = &mut self.twin {
            step(twin, now, input.clone());
        }
        self.raw_node.as_mut().map(|raw_node| step(raw_node, now, input)).is_some()
    }

    /// Somebody asks.
    pub(super) fn on_request(
        &mut self,
        now: Time,
        request_id: u64,
        peer: Option<NodeId>,
        request: C::Request,
    ) -> bool {
        self.step_with_twin(now, request, |raw_node, now, request| {
            raw_node.on_request(now, request_id, peer, request)
        })
    }

    /// A peer answered.
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        from: NodeId,
        call: CallId,
        on_reply: C::Reply,
    ) -> bool {
        self.step_with_twin(now, on_reply, |raw_node, now, reply| {
            raw_node.on_reply(now, from, call, reply)
        })
    }

    /// A call came to nothing.
    pub(super) fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) -> bool {
        self.step_with_twin(now, call, |raw_node, now, call| raw_node.on_call_failed(now, to, call))
    }

    /// Everything up to `lsn` is durable.
    pub(super) fn on_durable(&mut self, now: Time, lsn: Lsn) -> bool {
        self.step_with_twin(now, lsn, RawNode::on_durable)
    }

    /// The disk is too slow, or not any more.
    pub(super) fn on_disk_health(&mut self, now: Time, on_disk_health: bool) -> bool {
        self.step_with_twin(now, on_disk_health, RawNode::on_disk_health)
    }

    /// The alarm goes off, if it is due.
    pub(super) fn wake(&mut self, now: Time) -> bool {
        self.step_with_twin(now, (), |raw_node, now, ()| {
            if raw_node.deadline().is_some_and(|at| at <= now) {
                raw_node.wake(now);
            }
        })
    }

    /// When it wants to be woken, in the world's time.
    pub(super) fn deadline(&self) -> Option<Time> {
        Some(self.clock.global_time(self.raw_node.as_ref()?.deadline()?))
    }

    /// The records saved since the last call.
    ///
    /// # Errors
    ///
    /// If the twin saved others.
    pub(super) fn take_records(&mut self) -> Result<Vec<C::Record>, String> {
        let Some(raw_node) = &mut self.raw_node else { return Ok(Vec::new()) };
        let records: Vec<C::Record> = raw_node.drain_records().collect();
        if let Some(twin) = &mut self.twin {
            let twin_records: Vec<C::Record> = twin.drain_records().collect();
            check_equal(&records, &twin_records)?;
        }
        Ok(records)
    }

    /// The next word that may leave, and what the twin announced in its place.
    ///
    /// # Errors
    ///
    /// If the twin says another.
    pub(super) fn next_action(&mut self) -> Result<NextAction<C>, String> {
        let action = self.raw_node.as_mut().and_then(RawNode::next_action);
        let Some(twin) = &mut self.twin else { return Ok((action, None)) };
        let twin_action = twin.next_action();
        check_equal(&format_action(action.as_ref()), &format_action(twin_action.as_ref()))?;
        match twin_action {
            Some(Action::Output(output)) => Ok((action, Some(output))),
            _ => Ok((action, None)),
        }
    }
}

/// A word in full.
fn format_action<C: Core>(action: Option<&Action<C>>) -> String {
    match action {
        None => "nothing".into(),
        Some(Action::Send { to, call, request }) => format!("{call:?} to {to}: {request:?}"),
        Some(Action::Reply { request_id, reply }) => format!("to {request_id}: {reply:?}"),
        Some(Action::Output(output)) => format!("{output:?}"),
        Some(Action::TruncateLog(first_needed)) => format!("forget below {}", first_needed.0),
    }
}

/// Whether two of a kind were told the same and do the same.
fn check_equal(original: &impl std::fmt::Debug, twin: &impl std::fmt::Debug) -> Result<(), String> {
    let (original, twin) = (format!("{original:?}"), format!("{twin:?}"));
    if original == twin {
        return Ok(());
    }
    Err(format!("determinism: told the same, one said {original} and the other {twin}"))
}
