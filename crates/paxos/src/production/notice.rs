//! The lines of the operator's log: what they say, and how often they may repeat.
//!
//! Each line is a sentence whose subject is the node, such as "became the leader with ballot 2.1".

#![deny(clippy::disallowed_methods)]

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use tracing::Level;

use crate::{
    agreement::Ballot,
    core::{NoLeader, Output, RoleChangeReason},
};

/// The number of times that one sentence may appear within a [`WINDOW`].
pub const MAX_REPEATS: u32 = 3;
/// The time after its first appearance at which the count of a sentence starts again.
pub const WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of sentences that are counted. The one with the oldest window is forgotten.
pub const MAX_SENTENCES: usize = 64;

/// Keeps a lasting fault from flooding the log. A fault that is retried each second appears three times
/// a minute, and the first line of each minute says how many were left out.
#[derive(Debug, Default)]
pub struct Throttle {
    windows: BTreeMap<String, Window>,
}

#[derive(Debug)]
struct Window {
    start: Time,
    count: u32,
}

impl Throttle {
    /// Returns the line to log for `sentence`, or `None` if that sentence has appeared too often.
    pub fn admit(&mut self, now: Time, sentence: String) -> Option<String> {
        if self.windows.len() == MAX_SENTENCES && !self.windows.contains_key(&sentence) {
            let oldest = self.windows.iter().min_by_key(|(_, window)| window.start);
            let oldest = oldest.expect("the table is full").0.clone();
            self.windows.remove(&oldest);
        }

        let window =
            self.windows.entry(sentence.clone()).or_insert(Window { start: now, count: 0 });
        if now.since(window.start) < WINDOW {
            window.count = window.count.saturating_add(1);
            return (window.count <= MAX_REPEATS).then_some(sentence);
        }

        let left_out = window.count.saturating_sub(MAX_REPEATS);
        *window = Window { start: now, count: 1 };
        if left_out == 0 {
            return Some(sentence);
        }
        Some(format!("{sentence} ({left_out} earlier lines like this were left out)"))
    }
}

/// Returns the level and the sentence for an output about the leadership or a fault of the group.
/// Returns `None` for all other outputs.
#[must_use]
pub fn describe(output: &Output) -> Option<(Level, String)> {
    Some(match output {
        Output::RoleChanged { ballot, reason, .. } => describe_role(*ballot, *reason),
        Output::NoLeader(cause) => (Level::WARN, describe_cause(cause)),
        Output::LeaderReached(leader) => {
            (Level::INFO, format!("has a leader again, and follows {leader}"))
        }
        Output::FounderDiffers { peer, reason } => {
            (Level::WARN, format!("cannot found the group with {peer}: {reason}"))
        }
        Output::Contradiction { slot } => {
            let sentence = format!(
                "a peer has another value in slot {slot}, so a node was probably started from an \
                 older copy: stop the writers and compare the states of the replicas"
            );
            (Level::ERROR, sentence)
        }
        _ => return None,
    })
}

fn describe_role(ballot: Ballot, reason: RoleChangeReason) -> (Level, String) {
    let info = |sentence: &str| (Level::INFO, sentence.to_owned());
    let no_leader = |cause| (Level::WARN, format!("knows no leader, because {cause}"));
    match reason {
        RoleChangeReason::Elected => info(&format!("became the leader with ballot {ballot}")),
        RoleChangeReason::LeaderDiscovered => {
            info(&format!("follows {} with ballot {ballot}", ballot.node))
        }
        // A node that steps down for a ballot then outputs that it follows this ballot.
        RoleChangeReason::HigherBallot if ballot != Ballot::NONE => {
            describe_role(ballot, RoleChangeReason::LeaderDiscovered)
        }
        RoleChangeReason::HigherBallot => info("stepped down, because a peer has a higher ballot"),
        // These two leave the ballot out, so that a series of failed elections is throttled.
        RoleChangeReason::CampaignStarted => {
            info("started an election, because no voter that it reaches has a healthy leader")
        }
        RoleChangeReason::TakingOver => {
            info("started an election, because the leader has handed over to it")
        }
        RoleChangeReason::Transferred => info("stepped down to transfer the leadership"),
        RoleChangeReason::FellBehind => {
            let sentence = "stepped down to transfer the leadership, because its program is far \
                            behind in applying commands";
            (Level::WARN, sentence.to_owned())
        }
        RoleChangeReason::NewerMembership => info("stepped down, because the members have changed"),
        RoleChangeReason::CampaignFailed => {
            no_leader("its election has failed: check the disks and connections of the voters")
        }
        RoleChangeReason::QuorumLost => {
            no_leader("it stepped down when a majority of the voters stopped answering")
        }
        RoleChangeReason::CatchUpStalled => {
            no_leader("it stepped down to load a snapshot, or for lack of earlier commands")
        }
        RoleChangeReason::VotesLost => no_leader("its log is an older copy"),
    }
}

fn describe_cause(cause: &NoLeader) -> String {
    let cause = match cause {
        NoLeader::Disconnected(node) => format!("its connection to {node} has broken"),
        NoLeader::Silent(node) => format!("{node} has not answered for an election timeout"),
        NoLeader::Unhealthy(node) => {
            format!("{node} answers, but has a stalled disk, lacks a majority or does not lead")
        }
        NoLeader::NoQuorum(silent) => {
            let names: Vec<_> = silent.iter().map(ToString::to_string).collect();
            let names = names.join(", ");
            format!("it reaches no majority: start or reconnect the silent voters ({names})")
        }
        NoLeader::DiskStalled => "its own disk is stalled".to_owned(),
        NoLeader::NotCalled { leader, address } => {
            let old = if address.is_empty() { "its old address" } else { address };
            return format!(
                "reaches the leader {leader}, but gets no messages from it: if this node has \
                 moved, start it at {old} again, or give all members its new address"
            );
        }
    };
    format!("knows no leader, because {cause}")
}
