//! The watchdog: a world that is stuck says who waits for what.

use std::{fmt::Write, time::Duration};

use protocol::{NodeId, RawNode, Time};

use super::{SystemUnderTest, Violation, World};

/// The longest that anything in a scenario may be waited for, in virtual time.
pub const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(120);

/// Events in a row without any time passing, after which nobody believes that any ever will.
const MAX_EVENTS_PER_INSTANT: u64 = 1_000_000;

/// Calls of one node that a report names; the rest are counted.
const MAX_REPORTED_CALLS: usize = 8;

impl<S: SystemUnderTest> World<S> {
    /// Trouble: nothing goes on. The sentence comes first, and then where everybody stands.
    #[must_use]
    pub fn liveness_violation(&self, message: &str) -> Violation {
        let message = format!("{message}\n{}", self.report());
        Violation { at: self.now, node: NodeId(0), message }
    }

    /// Where everybody stands: each node's state, what its disk has still to write, when it wants
    /// to be woken, the calls it waits for, and what the world does to it.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = format!("at {} of virtual time, after {} events:\n", self.now, self.events);
        for (node, state) in &self.nodes {
            let Some(core) = state.raw_node.as_ref().map(RawNode::core) else {
                let reason = if state.is_disk_lost { "its disk is gone" } else { "without power" };
                let _ = writeln!(text, "  {node}: down, {reason}; {} records", state.durable.len());
                continue;
            };
            let _ = writeln!(text, "  {node}: {}", self.system.describe(*node, core));
            let held = state.raw_node.as_ref().map_or(0, RawNode::held_count);
            let _ = write!(
                text,
                "      disk: {} records durable, {} pending, {held} words wait for them",
                state.durable.len(),
                state.pending.len()
            );
            let _ = match state.deadline() {
                Some(at) => writeln!(text, "; wakes at {at}"),
                None => writeln!(text, "; wants no waking"),
            };
            self.report_faults(&mut text, *node);
            self.report_calls(&mut text, *node, state.incarnation);
        }
        let mut cuts = self.cuts.iter().peekable();
        if cuts.peek().is_some() {
            let cuts: Vec<String> = cuts.map(|(from, to)| format!("{from}->{to}")).collect();
            let _ = writeln!(text, "  cut: {}", cuts.join(" "));
        }
        for wait in self.system.pending_work(self.now) {
            let _ = writeln!(text, "  waits: {wait}");
        }
        text
    }

    fn report_faults(&self, text: &mut String, node: NodeId) {
        let Some(state) = self.nodes.get(&node) else { return };
        if state.paused_until > self.now {
            let _ = writeln!(text, "      stands still until {}", state.paused_until);
        }
        if state.slowdown > 1 {
            let _ = writeln!(text, "      {} times slower than usual", state.slowdown);
        }
        if state.is_syncing {
            let _ = writeln!(text, "      syncs since {}", state.sync_started_at);
        }
        if self.deaf.contains(&node) {
            let _ = writeln!(text, "      deaf");
        }
    }

    fn report_calls(&self, text: &mut String, node: NodeId, incarnation: u64) {
        let mut calls = self.outstanding.iter().filter(|((caller, call_incarnation, _), _)| {
            *caller == node && *call_incarnation == incarnation
        });
        for ((_, _, call), (to, since)) in calls.by_ref().take(MAX_REPORTED_CALLS) {
            let _ = writeln!(text, "      waits for {to} since {since} ({call:?})");
        }
        let more = calls.count();
        if more > 0 {
            let _ = writeln!(text, "      and for {more} calls more");
        }
    }

    /// Time goes on to `at`.
    pub(super) fn advance_time(&mut self, at: Time) -> Result<(), Violation> {
        if at > self.now {
            self.events_at_instant = 0;
            self.now = at;
            return Ok(());
        }
        self.events_at_instant += 1;
        if self.events_at_instant < MAX_EVENTS_PER_INSTANT {
            return Ok(());
        }
        Err(self.liveness_violation(&format!(
            "time stands still: {MAX_EVENTS_PER_INSTANT} events in one instant"
        )))
    }
}
