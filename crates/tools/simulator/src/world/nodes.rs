//! Simulated nodes with their clocks, disks and links, and the faults that affect them.
//!
//! Some nodes have a *twin*: a second core that gets the same inputs, to detect nondeterminism.

use std::{cmp::Reverse, time::Duration};

use protocol::{Action, CallId, Core, DurableCore, Lsn, NodeId, SyncMonitor, Time};

use super::{
    CallKey, Event, HeldMessages, OutstandingCall, PEER_REQUEST_BASE, Payload, Record, Reply,
    SystemUnderTest, Violation, World, target_node,
};
use crate::{Fault, hardware::Resource, observation::Explanation};

/// A node's local clock. It may run slow, but never jumps or goes backward.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The global time of the last speed change.
    changed_at: Time,
    /// The local time at that change.
    local_at_change: Time,
    /// Global nanoseconds per local nanosecond.
    slowdown: u32,
    /// A further slowdown, per mille.
    drift: u32,
}

impl Clock {
    /// Converts the global time `now` to local time.
    pub(crate) fn local_time(&self, now: Time) -> Time {
        self.local_at_change.plus(now.since(self.changed_at) * 1000 / self.millis_per_second())
    }

    /// Converts the time `local` to global time.
    pub(crate) fn global_time(&self, local: Time) -> Time {
        if local <= self.local_at_change {
            self.changed_at
        } else {
            // Round up, so that the clock has reached `local` by then.
            let scaled = local.since(self.local_at_change) * self.millis_per_second();
            self.changed_at.plus((scaled + Duration::from_nanos(999)) / 1000)
        }
    }

    /// Returns the global length of a local second.
    fn millis_per_second(&self) -> u32 {
        self.slowdown * (1000 + self.drift)
    }

    /// Changes the clock's speed from `now` on.
    pub(crate) fn set_slowdown(&mut self, now: Time, slowdown: u32) {
        *self = Self { changed_at: now, local_at_change: self.local_time(now), slowdown, ..*self };
    }

    /// Changes the clock's drift from `now` on.
    fn set_drift(&mut self, now: Time, drift: u32) {
        *self = Self { changed_at: now, local_at_change: self.local_time(now), drift, ..*self };
    }
}

pub(crate) struct SimNode<C: Core> {
    /// `None` while the node is down.
    pub(super) durable_core: Option<DurableCore<C>>,
    /// The twin, if this incarnation has one.
    pub(super) twin: Option<DurableCore<C>>,
    /// The records that survive a crash.
    pub(super) durable: Vec<Record<C>>,
    /// The newest truncated records, which a restart may still find.
    pub(super) truncated: Vec<Record<C>>,
    /// The records that are saved but not yet durable.
    pub(super) pending: Vec<Record<C>>,
    /// The size of the pending records that the running sync covers.
    pub(super) syncing_bytes: u64,
    /// The size of the pending records that wait for the next sync.
    pub(super) queued_bytes: u64,
    /// The LSN of the last saved record.
    pub(super) saved: Lsn,
    pub(super) is_syncing: bool,
    pub(super) sync_started_at: Time,
    sync_ends_at: Time,
    sync_monitor: SyncMonitor,
    /// The time of the latest [`Event::DiskCheck`] that was scheduled.
    disk_check_at: Option<Time>,
    /// Whether the disk is missing, which prevents a restart.
    pub(super) is_disk_lost: bool,
    /// The number of crashes so far, which identifies the current run of the node.
    pub(super) incarnation: u64,
    /// The global time of the scheduled wake-up.
    pub(super) wake_at: Option<Time>,
    /// Whether a wake-up has fired and is queued behind this slow node's earlier work.
    pub(super) is_wake_queued: bool,
    pub(super) paused_until: Time,
    pub(super) slow_disk_until: Time,
    /// The slowdown factor; 1 is normal speed.
    pub(super) slowdown: u32,
    /// The events of a slow node or of a machine queue here.
    pub(super) cpu: Resource,
    /// The messages that a machine sends queue here.
    pub(super) link: Resource,
    pub(super) clock: Clock,
}

impl<C: Core> SimNode<C> {
    pub(super) fn new() -> Self {
        Self {
            durable_core: None,
            twin: None,
            durable: Vec::new(),
            truncated: Vec::new(),
            pending: Vec::new(),
            syncing_bytes: 0,
            queued_bytes: 0,
            saved: Lsn(0),
            is_syncing: false,
            sync_started_at: Time::ZERO,
            sync_ends_at: Time::ZERO,
            sync_monitor: SyncMonitor::default(),
            disk_check_at: None,
            is_disk_lost: false,
            incarnation: 0,
            wake_at: None,
            is_wake_queued: false,
            paused_until: Time::ZERO,
            slow_disk_until: Time::ZERO,
            slowdown: 1,
            cpu: Resource::default(),
            link: Resource::default(),
            clock: Clock {
                changed_at: Time::ZERO,
                local_at_change: Time::ZERO,
                slowdown: 1,
                drift: 0,
            },
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.durable_core.is_some()
    }

    /// Passes `input` to the node and its twin at the local time. Does nothing if the node is down.
    fn step_with_twin<T: Clone>(
        &mut self,
        now: Time,
        input: T,
        step: impl Fn(&mut DurableCore<C>, Time, T),
    ) {
        let now = self.clock.local_time(now);
        if let Some(twin) = &mut self.twin {
            step(twin, now, input.clone());
        }
        if let Some(durable_core) = &mut self.durable_core {
            step(durable_core, now, input);
        }
    }

    pub(super) fn on_request(
        &mut self,
        now: Time,
        request_id: u64,
        peer: Option<NodeId>,
        request: C::Request,
    ) {
        self.step_with_twin(now, request, |durable_core, now, request| {
            durable_core.on_request(now, request_id, peer, request);
        });
    }

    pub(super) fn on_reply(&mut self, now: Time, from: NodeId, call: CallId, reply: C::Reply) {
        self.step_with_twin(now, reply, |durable_core, now, reply| {
            durable_core.on_reply(now, from, call, reply);
        });
    }

    pub(super) fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) {
        self.step_with_twin(now, call, |durable_core, now, call| {
            durable_core.on_call_failed(now, to, call);
        });
    }

    pub(super) fn on_durable(&mut self, now: Time, lsn: Lsn) {
        self.step_with_twin(now, lsn, DurableCore::on_durable);
    }

    /// Wakes the core if its deadline has passed.
    pub(super) fn wake(&mut self, now: Time) {
        self.step_with_twin(now, (), |durable_core, now, ()| {
            if durable_core.deadline().is_some_and(|deadline| deadline <= now) {
                durable_core.wake(now);
            }
        });
    }

    /// Returns the core's deadline in global time.
    pub(super) fn deadline(&self) -> Option<Time> {
        Some(self.clock.global_time(self.durable_core.as_ref()?.deadline()?))
    }

    /// Returns the records saved since the previous call, or an error if the twin's differ.
    pub(super) fn take_records(&mut self) -> Result<Vec<C::Record>, String> {
        let Some(durable_core) = &mut self.durable_core else { return Ok(Vec::new()) };
        let records: Vec<C::Record> = durable_core.drain_records().collect();
        if let Some(twin) = &mut self.twin {
            let twin_records: Vec<C::Record> = twin.drain_records().collect();
            check_equal(&records, &twin_records)?;
        }
        Ok(records)
    }

    /// Returns the next action that is safe to carry out, or an error if the twin's differs.
    pub(super) fn next_action(&mut self) -> Result<Option<Action<C>>, String> {
        let action = self.durable_core.as_mut().and_then(DurableCore::next_action);
        let Some(twin) = &mut self.twin else { return Ok(action) };
        let twin_action = twin.next_action();
        check_equal(&format_action(action.as_ref()), &format_action(twin_action.as_ref()))?;
        Ok(action)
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
    let original = format!("{original:?}");
    let twin = format!("{twin:?}");
    if original == twin {
        return Ok(());
    }
    let difference = crate::text_difference(&twin, &original);
    Err(format!("determinism: the same inputs produced two results\n{difference}"))
}

/// Counts of the effects that faults had, so that a test can check that it exercised them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultStats {
    /// Messages lost at random.
    pub lost: u64,
    /// Messages dropped on a cut link.
    pub cut: u64,
    /// Messages dropped on a cut link during a partition into three or more groups.
    pub cut_in_three_way_partition: u64,
    /// Requests dropped by [`Fault::Deaf`].
    pub dropped_by_deaf_node: u64,
    /// Messages sent over a delayed link.
    pub delayed: u64,
    /// Crashes that kept only some of the unsynced records.
    pub torn_writes: u64,
    /// Crashes that lost all unsynced records.
    pub lost_writes: u64,
    /// Restarts that found truncated records in the log.
    pub inexact_truncations: u64,
    /// Events delayed by a slow node.
    pub slowed: u64,
    /// Restarts refused because the disk was missing.
    pub refused_starts: u64,
    /// Events that were also delivered to a twin.
    pub twin_events: u64,
    /// Comparisons of a node's full state with its twin's.
    pub twin_comparisons: u64,
    /// Requests delivered twice to a twin without effect.
    pub repeated_requests: u64,
}

/// A message of at most this size skips its link's queue, as if it had a connection of its own.
const PACKET_BYTES: u64 = 1500;
/// The mean size of the length prefix and the header with which `net` sends a message, in bytes.
const FRAME_HEADER_BYTES: u64 = 11;
/// The longest time that a reply may wait in its link's queue. Beyond that, the reply is dropped.
const MAX_REPLY_WAIT: Duration = Duration::from_secs(10);
/// The chance that a node gets a twin when it starts, if the system under test provides twins.
const TWIN_PER_MILLE: u64 = 40;
/// The most truncated records that a node's log keeps.
const MAX_TRUNCATED_RECORDS: usize = 256;
/// The chance that a restart finds no truncated record.
const EXACT_TRUNCATION_PER_MILLE: u64 = 400;

impl<S: SystemUnderTest> World<S> {
    /// Injects `fault` at the current time.
    pub fn inject(&mut self, fault: &Fault) {
        if self.is_tracing {
            crate::event!("{:>12}  {fault:?}", self.now.to_string());
        }
        self.apply_fault(fault);
        if self.is_recording {
            self.record(Explanation { sentence: format!("{fault}."), ..Explanation::default() });
        }
    }

    pub(super) fn apply_fault(&mut self, fault: &Fault) {
        match fault {
            Fault::Crash(node) => self.crash(*node),
            Fault::Restart(node) => self.restart(*node),
            Fault::CrashAll => {
                for node in self.nodes.keys().copied().collect::<Vec<_>>() {
                    self.crash(node);
                }
            }
            Fault::Cut { from, to } => {
                self.cuts.insert((*from, *to));
            }
            Fault::Partition(groups) => self.partition(groups),
            Fault::Deaf(node) => {
                self.deaf.insert(*node);
            }
            Fault::Lossy { node, rate } => {
                self.lossy.insert(*node, *rate);
            }
            Fault::Delay { from, to, range } => {
                self.delayed.insert((*from, *to), *range);
            }
            Fault::Hold { from, to, rate } => {
                let none_yet = HeldMessages { rate: 0, messages: Vec::new() };
                self.held.entry((*from, *to)).or_insert(none_yet).rate = *rate;
            }
            Fault::Release { from, to, rate } => self.release((*from, *to), *rate),
            Fault::Heal => {
                self.held.clear();
                self.cuts.clear();
                self.partition_count = 0;
                self.deaf.clear();
                self.lossy.clear();
                self.delayed.clear();
            }
            Fault::Reconnect(node) => self.cuts.retain(|(from, to)| from != node && to != node),
            Fault::Pause(node, duration) => {
                if let Some(state) = self.nodes.get_mut(node) {
                    state.paused_until = self.now.plus(*duration);
                }
            }
            Fault::Resume(node) => self.resume(*node),
            Fault::SlowDisk(node, duration) => {
                if let Some(state) = self.nodes.get_mut(node) {
                    state.slow_disk_until = self.now.plus(*duration);
                }
            }
            Fault::Slow { node, factor } => self.set_slowdown(*node, (*factor).max(1)),
            Fault::RestoreSpeed(node) => self.restore_speed(*node),
            Fault::Drift { node, millis } => self.set_drift(*node, *millis),
            Fault::LoseDisk(node) => {
                self.crash(*node);
                if let Some(state) = self.nodes.get_mut(node) {
                    state.is_disk_lost = true;
                }
            }
            Fault::RestoreDisk(node) => {
                if let Some(state) = self.nodes.get_mut(node) {
                    state.is_disk_lost = false;
                }
            }
        }
    }

    /// Ends the pause of `node`, and lets the events that wait for its end run now.
    fn resume(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if state.paused_until <= self.now {
            return;
        }
        let end = std::mem::replace(&mut state.paused_until, self.now);

        // `postpone` has moved the waiting events to the end of the pause.
        let mut entries = std::mem::take(&mut self.queue).into_vec();
        for Reverse(entry) in &mut entries {
            if entry.at == end && target_node(&entry.event) == Some(node) {
                entry.at = self.now;
            }
        }
        self.queue = entries.into();
    }

    fn partition(&mut self, groups: &[Vec<NodeId>]) {
        self.cuts.clear();
        self.partition_count = groups.iter().filter(|group| !group.is_empty()).count();

        let group_of = |node| groups.iter().position(|group| group.contains(node));
        for from in self.nodes.keys() {
            for to in self.nodes.keys() {
                if group_of(from) != group_of(to) {
                    self.cuts.insert((*from, *to));
                }
            }
        }
    }

    fn set_drift(&mut self, node: NodeId, drift: u32) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        state.clock.set_drift(self.now, drift);
        self.reschedule_wake(node);
    }

    fn set_slowdown(&mut self, node: NodeId, slowdown: u32) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        state.slowdown = slowdown;
        state.clock.set_slowdown(self.now, slowdown);
        self.reschedule_wake(node);
    }

    /// Returns a slow node and its clock to normal speed.
    pub(super) fn restore_speed(&mut self, node: NodeId) {
        if self.nodes.get(&node).is_some_and(|state| state.slowdown > 1) {
            self.set_slowdown(node, 1);
        }
    }

    /// Moves the records that the core of `node` has saved to the node's pending records.
    pub(super) fn collect_records(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(state) = self.nodes.get_mut(&node) else { return Ok(()) };
        let records =
            state.take_records().map_err(|message| Violation { at: self.now, node, message })?;
        for record in records {
            state.saved.0 += 1;
            if self.is_tracing {
                println!("{:>12}  {node} saves {record:?}", self.now.to_string());
            }
            if let Some(observer) = &mut self.observer {
                observer.note_record(&record);
            }
            state.queued_bytes += self.system.size(Payload::Record(&record));
            state.pending.push((state.saved, record));
        }
        Ok(())
    }

    /// Starts a sync on `node` unless one is running. A sync covers the records pending at its
    /// start, which models group commit.
    pub(super) fn start_sync(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if !state.is_up() || state.is_syncing || state.pending.is_empty() {
            return;
        }
        state.is_syncing = true;
        state.sync_started_at = self.now;
        state.syncing_bytes = std::mem::take(&mut state.queued_bytes);

        let profile = &self.plan.profile;
        let mut latency = profile.sync_latency.draw(&mut self.rng);
        if self.rng.chance(profile.stalls) {
            latency += self.rng.between(Duration::ZERO, Duration::from_secs(2));
        }
        if state.slow_disk_until > self.now {
            latency += self.rng.between(Duration::ZERO, Duration::from_millis(1500));
        }
        if let Some(hardware) = &self.plan.hardware {
            latency += hardware.write_time(node, state.syncing_bytes);
            if let Some(costs) = hardware.machine {
                let saving = costs.saved_kib.mul_f64(state.syncing_bytes as f64 / 1024.0);
                state.cpu.reserve(self.now, costs.sync + saving);
            }
        }
        latency *= state.slowdown;

        let count = state.pending.len();
        let incarnation = state.incarnation;
        state.sync_ends_at = self.now.plus(latency);
        self.schedule(latency, Event::Synced { node, incarnation, count });
    }

    /// Tells the core of `node` if the health of its disk has changed, as a real driver does.
    pub(super) fn check_disk(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        let Some(core) = &state.durable_core else { return };
        let change = state.sync_monitor.update(self.now, core.saved_lsn(), core.durable_lsn());
        if let Some(health) = change {
            state.step_with_twin(self.now, health, DurableCore::on_disk_health);
        }
    }

    /// Schedules the next check of the disk of `node`, unless the end of its sync brings one earlier.
    pub(super) fn schedule_disk_check(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        let Some(deadline) = state.sync_monitor.deadline() else { return };
        let is_covered = state.is_syncing && state.sync_ends_at <= deadline;
        if is_covered || state.disk_check_at == Some(deadline) {
            return;
        }

        state.disk_check_at = Some(deadline);
        let incarnation = state.incarnation;
        self.schedule(deadline.since(self.now), Event::DiskCheck { node, incarnation });
    }

    pub(super) fn execute(&mut self, node: NodeId, action: Action<S::Core>) {
        match action {
            Action::Send { to, call, request } => self.send_request(node, to, call, &request),
            Action::Reply { request_id, reply } if request_id > PEER_REQUEST_BASE => {
                self.reply_to_peer(node, request_id, &reply);
            }
            Action::Reply { request_id, reply } => self.reply_to_client(node, request_id, reply),
            Action::Output(output) => {
                if self.is_tracing {
                    let at = self.now.to_string();
                    println!("{at:>12}  {node} outputs {output:?}");
                }
                self.with_io(|system, io| system.on_output(node, output, io));
            }
            Action::TruncateLog(first_needed) => {
                if let Some(SimNode { durable, truncated, .. }) = self.nodes.get_mut(&node) {
                    truncated.extend(durable.extract_if(.., |(lsn, _)| *lsn < first_needed));
                    truncated.drain(..truncated.len().saturating_sub(MAX_TRUNCATED_RECORDS));
                }
            }
        }
    }

    fn send_request(
        &mut self,
        from: NodeId,
        to: NodeId,
        call: CallId,
        request: &<S::Core as Core>::Request,
    ) {
        let incarnation = self.nodes.get(&from).map_or(0, |state| state.incarnation);
        let key = CallKey { caller: from, incarnation, call };
        self.outstanding.insert(key, OutstandingCall { to, sent_at: self.now });

        // Schedule the call's timeout now. It is ignored if a reply arrives first.
        let timeout = match self.system.call_timeout(request) {
            Some(real_timeout) if self.plan.hardware.is_some() => real_timeout,
            _ => self.plan.profile.call_timeout,
        };
        self.schedule(timeout, Event::CallFailed { node: from, incarnation, to, call });

        let Some(link_delay) = self.transmit(from, to, Payload::Request(request), timeout) else {
            return;
        };
        let max_copies = if self.system.may_duplicate(request) { 2 } else { 1 };
        for delay in self.delivery_delays(from, to).into_iter().take(max_copies) {
            if self.deaf.contains(&to) {
                self.stats.dropped_by_deaf_node += 1;
                continue;
            }
            let event = Event::Request { from, incarnation, to, call, request: request.clone() };
            self.schedule(link_delay + delay, event);
        }
    }

    fn reply_to_peer(&mut self, from: NodeId, request_id: u64, reply: &Reply<S::Core>) {
        let Some(key) = self.peer_requests.remove(&request_id) else { return };
        let CallKey { caller: to, incarnation, call } = key;

        let Some(link_delay) = self.transmit(from, to, Payload::Reply(reply), MAX_REPLY_WAIT)
        else {
            return;
        };
        for delay in self.delivery_delays(from, to) {
            let event = Event::Reply { from, to, incarnation, call, reply: reply.clone() };
            self.schedule(link_delay + delay, event);
        }
    }

    /// Passes a reply to the workload: at once, unless a machine's link or the observer delays it.
    fn reply_to_client(&mut self, node: NodeId, request_id: u64, reply: Reply<S::Core>) {
        if self.cpu_costs().is_some() {
            // A machine's link does not depend on the receiver.
            if let Some(delay) = self.transmit(node, node, Payload::Reply(&reply), MAX_REPLY_WAIT) {
                self.schedule(delay, Event::ClientReply { request_id, reply });
            }
        } else if let Some(delay) = self.reply_delay() {
            self.schedule(delay, Event::ClientReply { request_id, reply });
        } else {
            self.with_io(|system, io| system.on_reply(request_id, reply, io));
        }
    }

    /// Queues a message on its link, and returns the delay that slow hardware adds. Returns `None`
    /// if the message would wait longer than `max_wait`: the sender then drops it unsent.
    fn transmit(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: Payload<'_, S::Core>,
        max_wait: Duration,
    ) -> Option<Duration> {
        let Some(hardware) = &self.plan.hardware else { return Some(Duration::ZERO) };
        let bytes = self.system.size(message);

        if hardware.machine.is_some() {
            let time = hardware.transmission_time(FRAME_HEADER_BYTES + bytes);
            let sent_at = self.nodes.get_mut(&from)?.link.reserve(self.now, time);
            return Some(sent_at.since(self.now) + hardware.round_trip / 2);
        }

        if bytes <= PACKET_BYTES {
            return Some(hardware.round_trip / 2);
        }
        let busy_until = self.link_busy_until.entry((from, to)).or_insert(self.now);
        let start = self.now.max(*busy_until);
        if start.since(self.now) > max_wait {
            return None;
        }
        *busy_until = start.plus(hardware.transmission_time(bytes));
        Some(busy_until.since(self.now) + hardware.round_trip / 2)
    }

    /// Returns the delay of each copy of a message: no copies if it is lost, two if it is
    /// duplicated.
    pub(super) fn delivery_delays(&mut self, from: NodeId, to: NodeId) -> Vec<Duration> {
        self.messages += 1;
        let profile = &self.plan.profile;

        if self.cuts.contains(&(from, to)) {
            self.stats.cut += 1;
            if self.partition_count > 2 {
                self.stats.cut_in_three_way_partition += 1;
            }
            return Vec::new();
        }

        let node_loss = [from, to].into_iter().filter_map(|node| self.lossy.get(&node)).max();
        if self.rng.chance(profile.loss.max(node_loss.copied().unwrap_or_default())) {
            self.stats.lost += 1;
            return Vec::new();
        }

        if let Some(range) = self.delayed.get(&(from, to)) {
            self.stats.delayed += 1;
            return vec![range.draw(&mut self.rng)];
        }

        let copies = if self.rng.chance(profile.duplication) { 2 } else { 1 };
        let mut delays = Vec::with_capacity(copies);
        for _ in 0..copies {
            let delay = profile.delay.draw(&mut self.rng);
            let is_straggler = self.rng.chance(profile.stragglers);
            delays.push(if is_straggler { delay * 10 } else { delay });
        }
        delays
    }

    pub(super) fn crash(&mut self, node: NodeId) {
        self.note_crash(node);
        let Some(state) = self.nodes.get_mut(&node) else { return };
        state.twin = None;
        if state.durable_core.take().is_none() {
            return;
        }
        self.crashes += 1;

        // A random prefix of the unsynced records survives.
        let kept = self.rng.below(state.pending.len() as u64 + 1) as usize;
        if kept < state.pending.len() {
            if kept == 0 {
                self.stats.lost_writes += 1;
            } else {
                self.stats.torn_writes += 1;
            }
        }
        state.durable.extend(state.pending.drain(..kept));
        state.pending.clear();
        state.syncing_bytes = 0;
        state.queued_bytes = 0;
        state.is_syncing = false;
        state.sync_monitor = SyncMonitor::default();
        state.disk_check_at = None;

        state.incarnation += 1;
        state.wake_at = None;
        self.link_busy_until.retain(|(from, to), _| *from != node && *to != node);
        self.outstanding
            .retain(|key, _| key.caller != node || key.incarnation == state.incarnation);

        // Client requests that have arrived and wait in the node's inbox are lost with it.
        let arrived_by = self.now.max(state.paused_until);
        self.queue.retain(|Reverse(entry)| {
            let has_arrived = entry.is_slowed || entry.at <= arrived_by;
            let is_request =
                matches!(entry.event, Event::ClientRequest { node: to, .. } if to == node);
            !(has_arrived && is_request)
        });

        self.system.on_crash(node);
    }

    pub(super) fn restart(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if state.is_up() {
            return;
        }
        if state.is_disk_lost {
            // A node that may have lost promises or votes must not rejoin.
            self.stats.refused_starts += 1;
            return;
        }

        // A log may keep the newest of its truncated records, as `Log::truncate_prefix` allows.
        let freed = if self.log_rng.chance(EXACT_TRUNCATION_PER_MILLE) {
            state.truncated.len()
        } else {
            self.log_rng.below(state.truncated.len() as u64 + 1) as usize
        };
        if freed < state.truncated.len() {
            self.stats.inexact_truncations += 1;
        }
        let records = || [&state.truncated[freed..], &state.durable].concat();

        let seed = self.rng.next_u64();
        let core = self.system.recover(node, seed, records());
        state.saved = state.durable.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        state.durable_core = Some(DurableCore::new(node, core, state.saved));

        // Runs on slow hardware have large values, which take too long to compare with a twin's.
        if self.plan.hardware.is_none() && self.twin_rng.chance(TWIN_PER_MILLE) {
            let twin = self.system.recover_twin(node, seed, records());
            state.twin = twin.map(|core| DurableCore::new(node, core, state.saved));
        }

        state.wake_at = Some(self.now);
        // A pause does not outlast a restart.
        state.paused_until = self.now;
        state.cpu.busy_until = self.now;
        state.is_wake_queued = false;
        let incarnation = state.incarnation;
        self.schedule(Duration::ZERO, Event::Wake { node, incarnation });
    }
}
