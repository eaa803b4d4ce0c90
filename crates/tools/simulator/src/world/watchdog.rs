//! The watchdog, which stops a run that makes no progress and reports the state of each node.

use std::{fmt::Write, time::Duration};

use protocol::{DurableCore, NodeId, Time};

use super::{OutstandingCall, SystemUnderTest, Violation, World};

/// The upper limit for any wait in a scenario, in virtual time.
pub const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of events at one instant after which the run counts as livelocked.
const MAX_EVENTS_PER_INSTANT: u64 = 1_000_000;

/// The maximum number of pending calls listed per node.
const MAX_REPORTED_CALLS: usize = 8;

impl<S: SystemUnderTest> World<S> {
    /// Returns a violation that consists of `message` followed by the [`report`](Self::report).
    #[must_use]
    pub fn liveness_violation(&self, message: &str) -> Violation {
        let message = format!("{message}\n{}", self.report());
        Violation { at: self.now, node: NodeId(0), message }
    }

    /// Describes each node's state, disk, deadline, faults and pending calls.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = format!("at {} of virtual time, after {} events:\n", self.now, self.events);
        for (node, state) in &self.nodes {
            let Some(core) = state.durable_core.as_ref().map(DurableCore::core) else {
                let reason = if state.is_disk_lost { "disk missing" } else { "crashed" };
                let _ = writeln!(text, "  {node}: down, {reason}; {} records", state.durable.len());
                continue;
            };

            let _ = writeln!(text, "  {node}: {}", self.system.describe(*node, core));
            // Messages and outputs that wait for a sync.
            let held = state.durable_core.as_ref().map_or(0, DurableCore::held_count);
            let _ = write!(
                text,
                "      disk: {} records durable, {} pending, {held} actions held",
                state.durable.len(),
                state.pending.len()
            );
            let _ = match state.deadline() {
                Some(at) => writeln!(text, "; wakes at {at}"),
                None => writeln!(text, "; no deadline"),
            };
            self.report_faults(&mut text, *node);
            self.report_calls(&mut text, *node, state.incarnation);
        }

        if !self.cuts.is_empty() {
            let cuts: Vec<String> =
                self.cuts.iter().map(|(from, to)| format!("{from}->{to}")).collect();
            let _ = writeln!(text, "  cut: {}", cuts.join(" "));
        }
        for work in self.system.pending_work(self.now) {
            let _ = writeln!(text, "  pending: {work}");
        }
        text
    }

    fn report_faults(&self, text: &mut String, node: NodeId) {
        let Some(state) = self.nodes.get(&node) else { return };
        if state.paused_until > self.now {
            let _ = writeln!(text, "      paused until {}", state.paused_until);
        }
        if state.slowdown > 1 {
            let _ = writeln!(text, "      {} times slower than usual", state.slowdown);
        }
        if state.is_syncing {
            let _ = writeln!(text, "      syncing since {}", state.sync_started_at);
        }
        if self.deaf.contains(&node) {
            let _ = writeln!(text, "      deaf: receives replies but no requests");
        }
    }

    fn report_calls(&self, text: &mut String, node: NodeId, incarnation: u64) {
        let mut calls = self
            .outstanding
            .iter()
            .filter(|(key, _)| key.caller == node && key.incarnation == incarnation);
        for (key, OutstandingCall { to, sent_at }) in calls.by_ref().take(MAX_REPORTED_CALLS) {
            let _ = writeln!(text, "      waiting for {to} since {sent_at} ({:?})", key.call);
        }
        let more = calls.count();
        if more > 0 {
            let _ = writeln!(text, "      and {more} more calls");
        }
    }

    /// Advances the clock to `time`. Fails if too many events occur at one instant.
    pub(super) fn advance_time(&mut self, time: Time) -> Result<(), Violation> {
        if time > self.now {
            self.events_at_instant = 0;
            self.now = time;
            return Ok(());
        }
        self.events_at_instant += 1;
        if self.events_at_instant < MAX_EVENTS_PER_INSTANT {
            return Ok(());
        }
        Err(self.liveness_violation(&format!(
            "livelock: {MAX_EVENTS_PER_INSTANT} events at one instant"
        )))
    }
}
