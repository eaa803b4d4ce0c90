//! Simulated nodes with their clocks, disks and links, and the faults that affect them.

use protocol::{Action, CallId, Core, Lsn, NodeId, RawNode, Time};

use super::Record;

/// A node's local clock. It may run slow, but never jumps or goes backward.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The global time of the last speed change.
    changed_at: Time,
    /// The local time at that change.
    local_at_change: Time,
    /// Global nanoseconds per local nanosecond.
    slowdown: u32,
}

impl Clock {
    /// Converts the global time `now` to local time.
    pub(crate) fn local_time(&self, now: Time) -> Time {
        self.local_at_change.plus(now.since(self.changed_at) / self.slowdown)
    }

    /// Converts the local time `at` to global time.
    pub(crate) fn global_time(&self, at: Time) -> Time {
        if at <= self.local_at_change {
            self.changed_at
        } else {
            self.changed_at.plus(at.since(self.local_at_change) * self.slowdown)
        }
    }

    /// Changes the clock's speed from `now` on.
    pub(crate) fn set_slowdown(&mut self, now: Time, slowdown: u32) {
        *self = Self { changed_at: now, local_at_change: self.local_time(now), slowdown };
    }
}

/// A node's next action and, if it is an output, the twin's copy of it.
type NextAction<C> = (Option<Action<C>>, Option<<C as Core>::Output>);

pub(crate) struct SimNode<C: Core> {
    pub(super) raw_node: Option<RawNode<C>>,
    /// A second core with the same records and inputs. Any difference in behavior reveals
    /// nondeterminism.
    pub(super) twin: Option<RawNode<C>>,
    /// The records that survive a crash.
    pub(super) durable: Vec<Record<C>>,
    /// The records that are saved but not yet durable.
    pub(super) pending: Vec<Record<C>>,
    pub(super) saved: Lsn,
    pub(super) is_syncing: bool,
    pub(super) sync_started_at: Time,
    pub(super) is_disk_stalled: bool,
    /// Whether the disk is missing, which prevents a restart.
    pub(super) is_disk_lost: bool,
    pub(super) incarnation: u64,
    /// The global time of the scheduled wake-up.
    pub(super) wake_at: Option<Time>,
    /// Whether a wake-up has fired and is queued behind this slow node's earlier work.
    pub(super) is_wake_queued: bool,
    pub(super) paused_until: Time,
    pub(super) slow_disk_until: Time,
    /// The slowdown factor; 1 is normal speed.
    pub(super) slowdown: u32,
    /// The time at which a slow node finishes its queued events.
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

    /// Passes `input` to the node and its twin at the local time. Returns `false` if the node is
    /// down.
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

    pub(super) fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) -> bool {
        self.step_with_twin(now, call, |raw_node, now, call| raw_node.on_call_failed(now, to, call))
    }

    pub(super) fn on_durable(&mut self, now: Time, lsn: Lsn) -> bool {
        self.step_with_twin(now, lsn, RawNode::on_durable)
    }

    pub(super) fn on_disk_health(&mut self, now: Time, on_disk_health: bool) -> bool {
        self.step_with_twin(now, on_disk_health, RawNode::on_disk_health)
    }

    /// Wakes the core if its deadline has passed.
    pub(super) fn wake(&mut self, now: Time) -> bool {
        self.step_with_twin(now, (), |raw_node, now, ()| {
            if raw_node.deadline().is_some_and(|at| at <= now) {
                raw_node.wake(now);
            }
        })
    }

    /// Returns the core's deadline in global time.
    pub(super) fn deadline(&self) -> Option<Time> {
        Some(self.clock.global_time(self.raw_node.as_ref()?.deadline()?))
    }

    /// Returns the records saved since the previous call, or an error if the twin's differ.
    pub(super) fn take_records(&mut self) -> Result<Vec<C::Record>, String> {
        let Some(raw_node) = &mut self.raw_node else { return Ok(Vec::new()) };
        let records: Vec<C::Record> = raw_node.drain_records().collect();
        if let Some(twin) = &mut self.twin {
            let twin_records: Vec<C::Record> = twin.drain_records().collect();
            check_equal(&records, &twin_records)?;
        }
        Ok(records)
    }

    /// Returns the next released action, or an error if the twin's differs.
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

fn format_action<C: Core>(action: Option<&Action<C>>) -> String {
    match action {
        None => "nothing".into(),
        Some(Action::Send { to, call, request }) => format!("{call:?} to {to}: {request:?}"),
        Some(Action::Reply { request_id, reply }) => format!("to {request_id}: {reply:?}"),
        Some(Action::Output(output)) => format!("{output:?}"),
        Some(Action::TruncateLog(first_needed)) => format!("truncate below {}", first_needed.0),
    }
}

/// Checks that a core and its twin produced the same `Debug` output.
fn check_equal(original: &impl std::fmt::Debug, twin: &impl std::fmt::Debug) -> Result<(), String> {
    let (original, twin) = (format!("{original:?}"), format!("{twin:?}"));
    if original == twin {
        return Ok(());
    }
    Err(format!("determinism: the same inputs produced {original} and {twin}"))
}
