//! Tells whether the program is behind with its events, as it is when it hangs or applies slowly.
//!
//! The node cannot see the program. It sees only how long its commands and reads stay in the channel.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// A voter is behind once an event has waited this long. A busy program must stay below the limit, or
/// the leadership would move from one busy node to the next.
const MAX_VOTER_DELAY: Duration = Duration::from_secs(2);
/// The same for a learner. It gets the whole log in a moment, and would be promoted long before its
/// first command had waited for [`MAX_VOTER_DELAY`].
const MAX_LEARNER_DELAY: Duration = Duration::from_millis(50);

/// The times at which the unread commands and reads were sent.
#[derive(Default)]
pub(super) struct Progress {
    /// The total weight of all events that were sent.
    sent: u64,
    /// Oldest first. At most one for each event in the channel.
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    /// The event is read once the program has read this total weight.
    end: u64,
    sent_at: Instant,
}

impl Progress {
    /// Notes an event that has entered the channel. `needs_state` is true for a command or a read.
    pub(super) fn on_sent(&mut self, now: Instant, weight: usize, needs_state: bool) {
        self.sent += weight as u64;
        if needs_state {
            self.waiting.push_back(Waiting { end: self.sent, sent_at: now });
        }
    }

    /// Returns whether the program is behind, while events of the weight `unread` are in the channel.
    pub(super) fn is_behind(&mut self, now: Instant, unread: usize, is_voter: bool) -> bool {
        let read = self.sent - unread as u64;
        while self.waiting.pop_front_if(|event| event.end <= read).is_some() {}

        // While the channel stays nearly full, any number of further commands may wait in the node.
        let is_full = self.waiting.len() >= super::MAX_UNREAD_EVENTS / 4 * 3;
        let max_delay = if is_voter { MAX_VOTER_DELAY } else { MAX_LEARNER_DELAY };
        is_full || self.waiting.front().is_some_and(|event| now - event.sent_at > max_delay)
    }
}
