//! The rules that a core can break, in words, and the [`Failure`] that ends a run.

use std::panic;

pub(crate) const AGREEMENT: &str =
    "agreement: all members output the same commands at an index, also after restarts";
pub(crate) const ORDER: &str = "order: a core outputs its entries without gaps, and each once";
pub(crate) const PAUSED: &str = "order: a core outputs no entry between `pause` and `install`";
pub(crate) const VALIDITY: &str =
    "validity: a command is committed at most once, and only if it was proposed and not refused";
pub(crate) const RESPONDERS: &str =
    "responders: each proposal and each read gets its own responder back, in the matching output";
pub(crate) const READS: &str =
    "linearizable reads: a read sees every command that any member had output when the read began";
pub(crate) const ONE_LEADER: &str = "one leader: no two members lead in the same term";
pub(crate) const MAJORITY: &str = "majority: a member wins an election only with a majority";
pub(crate) const MEMBERSHIP: &str = "membership: a core outputs its membership before any entry";
pub(crate) const PROGRESS: &str =
    "progress: a majority that is up and connected elects a leader, commits, and catches up";
pub(crate) const STABLE_LEADER: &str = "progress: a group without faults keeps its leader";
pub(crate) const RECOVERY: &str = "recovery: a core starts from its records and its snapshot";
pub(crate) const BOUNDED_LOG: &str = "bounded log: a core drops the entries that a snapshot covers";
pub(crate) const TRUNCATION: &str = "truncation: a core drops only entries that a snapshot covers";
pub(crate) const DEADLINE: &str =
    "timers: after `Input::Wake`, the deadline is `None` or in the future";
pub(crate) const IMMEDIATE: &str = "outputs: a core emits them with `output_immediately`";
pub(crate) const DETERMINISM: &str =
    "determinism: the same seed and the same inputs give the same effects";
pub(crate) const BOUNDED_WORK: &str = "bounded work: a core does not flood its peers or its disk";
pub(crate) const RETURNS: &str = "bounded work: each call of a core returns";
pub(crate) const NO_PANIC: &str =
    "no panic: a core handles every input, also a late or repeated one";
pub(crate) const NO_STOP: &str =
    "no alarm: a core with an intact disk neither stops nor reports an error";
const REPLICA: &str = "the replica can run on the core";

/// The rules that the simulator and the simulated replicas check, by the start of their messages.
const CHECKED_ELSEWHERE: [(&str, &str); 6] = [
    ("bounded log: ", BOUNDED_LOG),
    ("snapshot before truncation: ", TRUNCATION),
    ("determinism: ", DETERMINISM),
    ("bounded memory: ", BOUNDED_WORK),
    ("livelock: ", BOUNDED_WORK),
    ("progress: ", PROGRESS),
];

/// Numbers the calls of all cores in a run, from 1. A repeated run has the same numbers.
pub(crate) type CallNumber = u64;

/// A broken rule, with the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) rule: &'static str,
    /// What has happened, in whole sentences.
    pub(crate) details: String,
    /// The calls that contradict each other, and those that have led to them.
    pub(crate) calls: Vec<CallNumber>,
    /// The names of the commands concerned.
    pub(crate) commands: Vec<String>,
}

impl Failure {
    pub(crate) fn new(rule: &'static str, details: impl Into<String>) -> Self {
        Self { rule, details: details.into(), calls: Vec::new(), commands: Vec::new() }
    }

    /// Converts the message of a check outside this suite.
    pub(crate) fn from_message(message: &str) -> Self {
        for (prefix, rule) in CHECKED_ELSEWHERE {
            if let Some(details) = message.strip_prefix(prefix) {
                return Self::new(rule, details);
            }
        }
        Self::new(REPLICA, message)
    }

    pub(crate) fn with_calls(mut self, calls: impl IntoIterator<Item = CallNumber>) -> Self {
        self.calls.extend(calls);
        self
    }

    /// Returns whether something has failed to happen, as opposed to something wrong that has happened.
    pub(crate) fn is_about_progress(&self) -> bool {
        [PROGRESS, BOUNDED_WORK].contains(&self.rule)
    }

    /// Ends the run. Unlike a panic, this prints nothing.
    pub(crate) fn raise(self) -> ! {
        panic::resume_unwind(Box::new(self))
    }
}
