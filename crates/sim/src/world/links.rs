//! Disks and links: what becomes durable when, which message arrives where.

use std::{cmp::Reverse, time::Duration};

use protocol::{Action, Lsn, NodeId, RawNode, Time};

use super::{
    DISK_STALL_TIMEOUT, Event, Io, PEER_REQUEST_BASE, ScheduledEvent, SystemUnderTest, Violation,
    World,
};

/// The rate of incarnations that get a twin, if the system under test provides twins.
const TWIN_PER_MILLE: u64 = 40;

impl<S: SystemUnderTest> World<S> {
    /// Collects the new records of `node` and starts a sync unless one is running. A sync covers
    /// the records pending at its start, which models group commit.
    pub(super) fn start_sync(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(state) = self.nodes.get_mut(&node) else { return Ok(()) };
        let records =
            state.take_records().map_err(|message| Violation { at: self.now, node, message })?;
        for record in records {
            state.saved.0 += 1;
            if self.is_tracing {
                println!("{:>12}  {node} saves {record:?}", self.now.to_string());
            }
            state.pending.push((state.saved, record));
        }
        if state.raw_node.is_none() || state.is_syncing || state.pending.is_empty() {
            return Ok(());
        }
        state.is_syncing = true;
        state.sync_started_at = self.now;
        let (count, incarnation) = (state.pending.len(), state.incarnation);
        let profile = &self.plan.profile;
        let mut latency = self.rng.between(profile.sync_latency.0, profile.sync_latency.1);
        if self.rng.chance(profile.stalls) {
            latency += self.rng.between(Duration::ZERO, Duration::from_secs(2));
        }
        if state.slow_disk_until > self.now {
            latency += self.rng.between(Duration::ZERO, Duration::from_millis(1500));
        }
        latency *= state.slowdown;
        self.schedule(latency, Event::Synced { node, incarnation, count });
        if latency > DISK_STALL_TIMEOUT {
            self.schedule(DISK_STALL_TIMEOUT, Event::DiskStalled { node, incarnation });
        }
        Ok(())
    }

    pub(super) fn execute(&mut self, node: NodeId, action: Action<S::Core>) {
        match action {
            Action::Send { to, call, request } => {
                let incarnation = self.nodes.get(&node).map_or(0, |state| state.incarnation);
                self.outstanding.insert((node, incarnation, call), (to, self.now));
                let timeout = self.plan.profile.call_timeout;
                self.schedule(timeout, Event::Failed { node, incarnation, to, call });
                for delay in self.delivery_delays(node, to) {
                    if self.deaf.contains(&to) {
                        self.stats.dropped_by_deaf_node += 1;
                        continue;
                    }
                    let request = request.clone();
                    self.schedule(
                        delay,
                        Event::Request { from: node, incarnation, to, call, request },
                    );
                }
            }
            Action::Reply { request_id, reply } if request_id > PEER_REQUEST_BASE => {
                let Some((to, incarnation, call)) = self.peer_requests.remove(&request_id) else {
                    return;
                };
                for delay in self.delivery_delays(node, to) {
                    let reply = reply.clone();
                    self.schedule(delay, Event::Reply { from: node, to, incarnation, call, reply });
                }
            }
            Action::Reply { request_id, reply } => {
                self.with_io(|system, io| system.on_reply(request_id, reply, io));
            }
            Action::Output(output) => {
                if self.is_tracing {
                    let at = self.now.to_string();
                    println!("{at:>12}  {node} outputs {output:?}");
                }
                self.with_io(|system, io| system.on_output(node, output, io));
            }
            Action::TruncateLog(first_needed) => {
                if let Some(state) = self.nodes.get_mut(&node) {
                    state.durable.retain(|(lsn, _)| *lsn >= first_needed);
                }
            }
        }
    }

    /// Returns the delay of each copy of a message: no copies if it is lost, two if it is
    /// duplicated.
    pub(super) fn delivery_delays(&mut self, from: NodeId, to: NodeId) -> Vec<Duration> {
        self.messages += 1;
        let profile = &self.plan.profile;
        if self.cuts.contains(&(from, to)) {
            self.stats.cut += 1;
            self.stats.cut_in_three_way_partition += u64::from(self.partition_count > 2);
            return Vec::new();
        }
        let node_loss = [from, to].into_iter().filter_map(|node| self.lossy.get(&node)).max();
        if self.rng.chance(profile.loss.max(node_loss.copied().unwrap_or_default())) {
            self.stats.lost += 1;
            return Vec::new();
        }
        if let Some((min, max)) = self.delayed.get(&(from, to)) {
            self.stats.delayed += 1;
            return vec![self.rng.between(*min, *max)];
        }
        let copies = if self.rng.chance(profile.duplication) { 2 } else { 1 };
        (0..copies)
            .map(|_| {
                let delay = self.rng.between(profile.delay.0, profile.delay.1);
                if self.rng.chance(profile.stragglers) { delay * 10 } else { delay }
            })
            .collect()
    }

    pub(super) fn crash(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        state.twin = None;
        if state.raw_node.take().is_none() {
            return;
        }
        self.crashes += 1;
        // A random prefix of the unsynced records survives.
        let kept = self.rng.below(state.pending.len() as u64 + 1) as usize;
        self.stats.torn_writes += u64::from(0 < kept && kept < state.pending.len());
        self.stats.lost_writes += u64::from(kept == 0 && !state.pending.is_empty());
        state.durable.extend(state.pending.drain(..kept));
        state.pending.clear();
        state.incarnation += 1;
        state.is_syncing = false;
        state.is_disk_stalled = false;
        state.wake_at = None;
        let incarnation = state.incarnation;
        self.outstanding.retain(|(caller, call_incarnation, _), _| {
            *caller != node || *call_incarnation == incarnation
        });
        self.system.on_crash(node);
    }

    pub(super) fn restart(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if state.raw_node.is_some() {
            return;
        }
        if state.is_disk_lost {
            // A node that may have lost promises or votes must not rejoin.
            self.stats.refused_starts += 1;
            return;
        }
        let seed = self.rng.next_u64();
        let core = self.system.recover(node, seed, state.durable.clone());
        state.saved = state.durable.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        state.raw_node = Some(RawNode::new(node, core, state.saved));
        if self.twin_rng.chance(TWIN_PER_MILLE) {
            let twin = self.system.recover_twin(node, seed, state.durable.clone());
            state.twin = twin.map(|core| RawNode::new(node, core, state.saved));
        }
        state.wake_at = Some(self.now);
        // A pause does not outlast a restart.
        state.paused_until = self.now;
        state.busy_until = self.now;
        state.is_wake_queued = false;
        let incarnation = state.incarnation;
        self.schedule(Duration::ZERO, Event::Wake { node, incarnation });
    }

    pub(super) fn with_io(&mut self, callback: impl FnOnce(&mut S, &mut Io<S::Core>)) {
        let rng = self.io_rng.clone();
        let mut io = Io { now: self.now, rng, requests: Vec::new(), timers: Vec::new() };
        callback(&mut self.system, &mut io);
        self.io_rng = io.rng;
        for (delay, node, request_id, request) in io.requests {
            self.schedule(delay, Event::Local { node, request_id, request });
        }
        for (delay, token) in io.timers {
            self.schedule(delay, Event::Timer(token));
        }
    }

    pub(super) fn schedule(&mut self, delay: Duration, event: Event<S::Core>) {
        self.schedule_at(self.now.plus(delay), event);
    }

    pub(super) fn schedule_at(&mut self, at: Time, event: Event<S::Core>) {
        self.seq += 1;
        self.queue.push(Reverse(ScheduledEvent { at, seq: self.seq, is_slowed: false, event }));
    }

    /// Adds the event to the run's hash, and prints it when tracing.
    pub(super) fn record_event(&mut self, entry: &ScheduledEvent<S::Core>) {
        let (kind, node) = match &entry.event {
            Event::Request { to, .. } => (1, to.0),
            Event::Reply { to, .. } => (2, to.0),
            Event::Failed { node, .. } => (3, node.0),
            Event::Synced { node, .. } => (4, node.0),
            Event::DiskStalled { node, .. } => (5, node.0),
            Event::Wake { node, .. } => (6, node.0),
            Event::Local { node, .. } => (7, node.0),
            Event::Timer(_) => (8, 0),
            Event::Fault(_) => (9, 0),
        };
        for part in [entry.at.0, entry.seq, kind, u64::from(node)] {
            self.hash = (self.hash ^ part).wrapping_mul(0x0000_0100_0000_01B3);
        }
        if self.is_tracing {
            let at = self.now.to_string();
            let line = match &entry.event {
                Event::Request { from, to, request, .. } => format!("{to} <- {from}  {request:?}"),
                Event::Reply { from, to, reply, .. } => format!("{to} <- {from}  {reply:?}"),
                Event::Failed { node, to, .. } => format!("{node}'s call to {to} fails"),
                Event::Synced { node, count, .. } => format!("{node} has synced {count} records"),
                Event::DiskStalled { node, .. } => format!("{node}'s disk is stalled"),
                Event::Wake { node, .. } => format!("{node} wakes"),
                Event::Local { node, request, .. } => format!("{node} <- client  {request:?}"),
                Event::Timer(token) => format!("timer {token}"),
                Event::Fault(fault) => format!("{fault:?}"),
            };
            println!("{at:>12}  {line}");
        }
    }
}
