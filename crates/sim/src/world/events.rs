//! What happens at a node, and what is done about it.

use std::{cmp::Reverse, time::Duration};

use protocol::{Action, CallId, Core, Lsn, NodeId};

use super::{
    DISK_STALL_TIMEOUT, Event, ScheduledEvent, SimNode, SystemUnderTest, View, Violation, World,
};

/// The processing time of one event before the slowdown factor. Only slow nodes are charged for it.
const EVENT_COST: Duration = Duration::from_micros(100);
/// The rate of events after which a node's full state is compared with its twin's.
const COMPARE_PER_MILLE: u64 = 10;
/// The rate of idempotent requests that are delivered twice to a twin.
const REPEAT_PER_MILLE: u64 = 4;
/// The request id of such a duplicate. Its reply is discarded.
const REPEATED_REQUEST_ID: u64 = u64::MAX;

impl<S: SystemUnderTest> World<S> {
    pub(super) fn dispatch(&mut self, entry: ScheduledEvent<S::Core>) -> Result<(), Violation> {
        if let Some(node) = target_node(&entry.event)
            && let Some(state) = self.nodes.get(&node)
            && state.paused_until > self.now
        {
            // Postpone the event until the node resumes.
            let entry = ScheduledEvent { at: state.paused_until, ..entry };
            self.queue.push(Reverse(entry));
            return Ok(());
        }
        if !entry.is_slowed && self.is_stale_wake(&entry.event) {
            return Ok(());
        }
        let Some(entry) = self.delay_if_slow(entry) else { return Ok(()) };
        self.events += 1;
        self.record_event(&entry);
        let now = self.now;
        let touched = match entry.event {
            Event::Request { from, incarnation, to, call, request } => {
                self.on_request(from, incarnation, to, call, request)?
            }
            Event::Reply { from, to, incarnation, call, reply } => {
                self.outstanding.remove(&(to, incarnation, call));
                let is_delivered = self
                    .live_node(to, incarnation)
                    .is_some_and(|state| state.on_reply(now, from, call, reply));
                is_delivered.then_some(to)
            }
            Event::Failed { node, incarnation, to, call } => {
                if self.outstanding.remove(&(node, incarnation, call)).is_none() {
                    return Ok(());
                }
                let is_delivered = self
                    .live_node(node, incarnation)
                    .is_some_and(|state| state.on_call_failed(now, to, call));
                is_delivered.then_some(node)
            }
            Event::Synced { node, incarnation, count } => self.on_synced(node, incarnation, count),
            Event::DiskStalled { node, incarnation } => self.on_disk_stalled(node, incarnation),
            Event::Wake { node, incarnation } => self.on_wake(node, incarnation),
            Event::Local { node, request_id, request } => {
                let state = self.nodes.get_mut(&node);
                state
                    .is_some_and(|state| state.on_request(now, request_id, None, request))
                    .then_some(node)
            }
            Event::Timer(token) => {
                self.with_io(|system, io| system.on_timer(token, io));
                None
            }
            Event::Fault(fault) => {
                self.inject(&fault);
                None
            }
        };
        touched.map_or(Ok(()), |node| self.process_actions(node))
    }

    /// Returns whether `event` is a wake-up that has been rescheduled. Firing it would start a
    /// second, endless chain of wake-ups.
    pub(super) fn is_stale_wake(&self, event: &Event<S::Core>) -> bool {
        let Event::Wake { node, .. } = event else { return false };
        self.nodes.get(node).is_none_or(|state| state.wake_at.is_none_or(|at| at > self.now))
    }

    /// Requeues an event for a slow node behind that node's earlier work. Returns the event if it
    /// can run now.
    fn delay_if_slow(&mut self, entry: ScheduledEvent<S::Core>) -> Option<ScheduledEvent<S::Core>> {
        let node = target_node(&entry.event).filter(|_| !entry.is_slowed);
        let Some(state) = node.and_then(|node| self.nodes.get_mut(&node)) else {
            return Some(entry);
        };
        if state.raw_node.is_none() || state.slowdown == 1 && state.busy_until <= self.now {
            return Some(entry);
        }
        if let Event::Wake { incarnation, .. } = &entry.event
            && (*incarnation != state.incarnation
                || std::mem::replace(&mut state.is_wake_queued, true))
        {
            return None;
        }
        state.busy_until = state.busy_until.max(self.now).plus(EVENT_COST * state.slowdown);
        self.stats.slowed += 1;
        let entry = ScheduledEvent { at: state.busy_until, is_slowed: true, ..entry };
        self.queue.push(Reverse(entry));
        None
    }

    pub(super) fn live_node(
        &mut self,
        node: NodeId,
        incarnation: u64,
    ) -> Option<&mut SimNode<S::Core>> {
        let state = self.nodes.get_mut(&node)?;
        (state.incarnation == incarnation && state.raw_node.is_some()).then_some(state)
    }

    fn on_request(
        &mut self,
        from: NodeId,
        incarnation: u64,
        to: NodeId,
        call: CallId,
        request: <S::Core as Core>::Request,
    ) -> Result<Option<NodeId>, Violation> {
        let now = self.now;
        if self.nodes.get(&to).is_none_or(|state| state.raw_node.is_none()) {
            // The node is down, so the connection is refused after one network delay.
            let delay = self.rng.between(self.plan.profile.delay.0, self.plan.profile.delay.1);
            if !self.cuts.contains(&(to, from)) {
                self.schedule(delay, Event::Failed { node: from, incarnation, to, call });
            }
            return Ok(None);
        }
        self.last_request_id += 1;
        self.peer_requests.insert(self.last_request_id, (from, incarnation, call));
        let request_id = self.last_request_id;
        let duplicate = self.should_repeat(to, &request).then(|| request.clone());
        if let Some(state) = self.nodes.get_mut(&to) {
            state.on_request(now, request_id, Some(from), request);
        }
        if let Some(request) = duplicate {
            self.check_idempotent(from, to, request)?;
        }
        Ok(Some(to))
    }

    /// Decides whether to deliver `request` a second time to the twin of `node`.
    fn should_repeat(&mut self, node: NodeId, request: &<S::Core as Core>::Request) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.twin.is_some())
            && self.system.is_idempotent(request)
            && self.twin_rng.chance(REPEAT_PER_MILLE)
    }

    /// Delivers `request` again to the twin of `to`, and checks that it saves nothing and keeps its
    /// state.
    ///
    /// The twin is then discarded, because its extra reply would differ from the original's
    /// actions.
    fn check_idempotent(
        &mut self,
        from: NodeId,
        to: NodeId,
        request: <S::Core as Core>::Request,
    ) -> Result<(), Violation> {
        let now = self.now;
        let Some(state) = self.nodes.get_mut(&to) else { return Ok(()) };
        let (Some(raw_node), Some(mut twin)) = (&state.raw_node, state.twin.take()) else {
            return Ok(());
        };
        let before = self.system.idempotent_state(raw_node.core());
        let saved = twin.saved_lsn();
        let description = format!("{request:?}");
        twin.on_request(state.clock.local_time(now), REPEATED_REQUEST_ID, Some(from), request);
        let after = self.system.idempotent_state(twin.core());
        if before == after && twin.saved_lsn() == saved {
            self.stats.repeated_requests += 1;
            return Ok(());
        }
        let message = format!("idempotence: the repeated request {description} had an effect");
        Err(Violation { at: now, node: to, message })
    }

    /// Occasionally compares the full state of `node` with its twin's.
    fn compare_with_twin(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(state) = self.nodes.get(&node) else { return Ok(()) };
        let (Some(raw_node), Some(twin)) = (&state.raw_node, &state.twin) else { return Ok(()) };
        self.stats.twin_events += 1;
        if !self.twin_rng.chance(COMPARE_PER_MILLE) {
            return Ok(());
        }
        self.stats.twin_comparisons += 1;
        let (original, twin_state) =
            (self.system.full_state(raw_node.core()), self.system.full_state(twin.core()));
        if original == twin_state {
            return Ok(());
        }
        let message =
            format!("determinism: the same inputs led to the states {original} and {twin_state}");
        Err(Violation { at: self.now, node, message })
    }

    fn on_synced(&mut self, node: NodeId, incarnation: u64, count: usize) -> Option<NodeId> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        if state.incarnation != incarnation {
            return None;
        }
        state.is_syncing = false;
        state.durable.extend(state.pending.drain(..count));
        let durable = state.durable.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        if state.on_durable(now, durable) && state.is_disk_stalled {
            state.is_disk_stalled = false;
            state.on_disk_health(now, true);
        }
        state.raw_node.is_some().then_some(node)
    }

    fn on_disk_stalled(&mut self, node: NodeId, incarnation: u64) -> Option<NodeId> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        let is_overdue = state.is_syncing && now.since(state.sync_started_at) >= DISK_STALL_TIMEOUT;
        if state.incarnation != incarnation || state.is_disk_stalled || !is_overdue {
            return None;
        }
        state.is_disk_stalled = true;
        state.on_disk_health(now, false).then_some(node)
    }

    fn on_wake(&mut self, node: NodeId, incarnation: u64) -> Option<NodeId> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        if state.incarnation != incarnation {
            return None;
        }
        state.wake_at = None;
        state.is_wake_queued = false;
        state.wake(now).then_some(node)
    }

    /// Completes a step of `node`: writes its records, executes its actions, schedules its wake-up
    /// and checks the invariants.
    pub(super) fn process_actions(&mut self, node: NodeId) -> Result<(), Violation> {
        self.start_sync(node)?;
        while let Some(action) = self.next_action(node)? {
            self.execute(node, action);
            self.start_sync(node)?;
        }
        self.schedule_wake(node, false);
        self.compare_with_twin(node)?;
        let view = View { nodes: &self.nodes, now: self.now };
        self.system.check_invariants(node, &view).map_err(|message| Violation {
            at: self.now,
            node,
            message,
        })
    }

    /// Schedules a wake-up at the deadline of `node`. Keeps an earlier wake-up unless `force` is
    /// set, which a change of clock speed requires.
    pub(super) fn schedule_wake(&mut self, node: NodeId, force: bool) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        let Some(at) = state.deadline() else { return };
        if state.is_wake_queued {
            return;
        }
        if force || state.wake_at.is_none_or(|scheduled| at < scheduled) {
            let (at, incarnation) = (at.max(self.now), state.incarnation);
            state.wake_at = Some(at);
            self.schedule_at(at, Event::Wake { node, incarnation });
        }
    }

    pub(super) fn next_action(
        &mut self,
        node: NodeId,
    ) -> Result<Option<Action<S::Core>>, Violation> {
        let Some(state) = self.nodes.get_mut(&node) else { return Ok(None) };
        let (action, twin_output) =
            state.next_action().map_err(|message| Violation { at: self.now, node, message })?;
        if let Some(output) = twin_output {
            self.system.on_twin_output(output);
        }
        let Some(action) = action else { return Ok(None) };
        self.system.check_action(node, &action, &state.durable).map_err(|message| Violation {
            at: self.now,
            node,
            message,
        })?;
        Ok(Some(action))
    }
}

/// Returns the node whose pause or slowdown delays `event`.
fn target_node<C: Core>(event: &Event<C>) -> Option<NodeId> {
    match event {
        Event::Request { to: node, .. }
        | Event::Reply { to: node, .. }
        | Event::Failed { node, .. }
        | Event::Wake { node, .. }
        | Event::Local { node, .. } => Some(*node),
        Event::Synced { .. } | Event::DiskStalled { .. } | Event::Timer(_) | Event::Fault(_) => {
            None
        }
    }
}
