//! Checks each call and each output of the cores against the contract of `Consensus`.
//!
//! A broken rule is therefore found in the call that breaks it, and not later in a client's history.

use std::collections::BTreeMap;

use bytes::Bytes;
use paxosrsm::consensus::{Level, Output, RequestError, Role, Slot, Status};
use protocol::{NodeId, Responder};

use crate::rules::{self, CallNumber, Failure};

/// The byte that fills a large command after its name.
pub(crate) const PADDING: u8 = b'~';
/// The most bytes of a command that are shown.
const MAX_NAME_BYTES: usize = 16;
/// The most commands of an entry that are shown.
const MAX_NAMED_COMMANDS: usize = 4;

/// Returns the name of a command or query, such as `c17`. The suite's commands are their own names.
pub(crate) fn name(command: &[u8]) -> String {
    let start = command.iter().take(MAX_NAME_BYTES).take_while(|byte| **byte != PADDING);
    command[..start.count()].escape_ascii().to_string()
}

/// Describes the commands of an entry: `[c17, c18]`.
pub(crate) fn names(commands: &[Bytes]) -> String {
    let mut names: Vec<_> = commands.iter().take(MAX_NAMED_COMMANDS).map(|c| name(c)).collect();
    if commands.len() > MAX_NAMED_COMMANDS {
        names.push(format!("and {} more", commands.len() - MAX_NAMED_COMMANDS));
    }
    format!("[{}]", names.join(", "))
}

/// Tells apart the responders that one core holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ResponderId {
    peer: Option<NodeId>,
    request_id: Option<u64>,
}

impl ResponderId {
    fn of(responder: &Responder) -> Self {
        Self { peer: responder.peer(), request_id: responder.request_id() }
    }
}

/// A proposal or a read whose responder a core still holds.
struct Pending {
    call: CallNumber,
    /// The command or the query.
    bytes: Bytes,
    kind: PendingKind,
}

enum PendingKind {
    Proposal,
    /// A read, which must see this entry.
    Read(Option<Slot>),
}

/// What the suite knows of a core since its start.
#[derive(Default)]
pub(crate) struct Member {
    pub(crate) status: Status,
    /// What `Consensus::leader` has returned.
    pub(crate) leader: Option<NodeId>,
    /// The index of the next entry to output.
    pub(crate) next: Slot,
    pub(crate) has_membership: bool,
    pub(crate) is_paused: bool,
    pub(crate) latest_call: CallNumber,
    started_in: CallNumber,
    /// The call in which it has won its latest election.
    won_in: Option<CallNumber>,
    pending: BTreeMap<ResponderId, Pending>,
}

/// An entry, as the first member has output it.
struct Entry {
    commands: Vec<Bytes>,
    node: NodeId,
    call: CallNumber,
}

/// The only proposal of a command.
struct Proposal {
    call: CallNumber,
    /// The entry that has the command.
    committed: Option<Slot>,
    refusal: Option<Refusal>,
}

/// An error which says that a command is not applied.
#[derive(Clone, Copy)]
struct Refusal {
    error: RequestError,
    call: CallNumber,
}

/// An election that a member has won.
#[derive(Clone, Copy)]
pub(crate) struct Election {
    pub(crate) node: NodeId,
    pub(crate) term: u64,
    pub(crate) call: CallNumber,
}

/// All that the cores of a run have been asked, and have answered.
#[derive(Default)]
pub(crate) struct Contract {
    /// The present call.
    pub(crate) call: CallNumber,
    /// The latest call of `propose` or `read`.
    pub(crate) latest_request: Option<CallNumber>,
    /// The members that are up.
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) elections: Vec<Election>,
    log: Vec<Entry>,
    /// The latest entry that has a command.
    last_command: Option<Slot>,
    proposals: BTreeMap<Bytes, Proposal>,
}

impl Contract {
    pub(crate) fn member(&mut self, node: NodeId) -> &mut Member {
        self.members.get_mut(&node).expect("only a member that is up is called")
    }

    /// Returns the number of entries that any member has output.
    pub(crate) fn end(&self) -> Slot {
        Slot(self.log.len() as u64)
    }

    /// Returns whether all members have their membership. To found a group, a core may need all of them.
    pub(crate) fn is_founded(&self) -> bool {
        self.members.values().all(|member| member.has_membership)
    }

    pub(crate) fn on_start(&mut self, node: NodeId, applied: Slot) {
        let member = Member { next: applied, started_in: self.call, ..Member::default() };
        self.members.insert(node, member);
    }

    pub(crate) fn on_propose(&mut self, node: NodeId, command: &Bytes, responder: &Responder) {
        let call = self.call;
        self.latest_request = Some(call);
        self.proposals.insert(command.clone(), Proposal { call, committed: None, refusal: None });
        let pending = Pending { call, bytes: command.clone(), kind: PendingKind::Proposal };
        self.member(node).pending.insert(ResponderId::of(responder), pending);
    }

    pub(crate) fn on_read(&mut self, node: NodeId, query: &Bytes, responder: &Responder) {
        self.latest_request = Some(self.call);
        let kind = PendingKind::Read(self.last_command);
        let pending = Pending { call: self.call, bytes: query.clone(), kind };
        self.member(node).pending.insert(ResponderId::of(responder), pending);
    }

    /// Checks the status of `node` after a call.
    pub(crate) fn check_status(
        &mut self,
        node: NodeId,
        status: Status,
        has_unique_terms: bool,
    ) -> Result<(), Failure> {
        let call = self.call;
        let term = status.term;
        let member = self.member(node);
        let has_led = member.status.role == Role::Leader && member.status.term == term;
        let has_won = status.role == Role::Leader && !has_led;
        member.status = status;
        if !has_won {
            return Ok(());
        }

        member.won_in = Some(call);
        self.elections.push(Election { node, term, call });
        let rival = self.elections.iter().find(|other| other.term == term && other.node != node);
        match rival {
            Some(rival) if has_unique_terms => {
                let details = format!(
                    "{node} is the leader of term {term}, but {} has already won that term.",
                    rival.node
                );
                Err(Failure::new(rules::ONE_LEADER, details).with_calls([rival.call, call]))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check_output(&mut self, node: NodeId, output: &Output) -> Result<(), Failure> {
        let result = match output {
            Output::Committed { index, commands, responders } => {
                self.check_committed(node, *index, commands, responders)
            }
            Output::ReadReady { responder, query } => self.check_read(node, responder, query),
            Output::Failed { responder, error } => self.check_failed(node, responder, *error),
            Output::Membership { .. } => {
                self.member(node).has_membership = true;
                Ok(())
            }
            Output::Stopped(_) | Output::Notice(Level::ERROR, _) => {
                Err(Failure::new(rules::NO_STOP, format!("{node} outputs {output:?}.")))
            }
            Output::Changed { .. } | Output::NeedSnapshot { .. } | Output::Notice(..) => Ok(()),
        };
        result.map_err(|failure| failure.with_calls([self.call]))
    }

    /// Checks that no member still holds a responder.
    pub(crate) fn check_all_answered(&self) -> Result<(), Failure> {
        for (node, member) in &self.members {
            if let Some(pending) = member.pending.values().min_by_key(|pending| pending.call) {
                let details = format!(
                    "{node} has never returned the responder of {}. A request that cannot succeed, \
                     for example at a former leader, ends with `Output::Failed`.",
                    pending.describe()
                );
                return Err(Failure::new(rules::RESPONDERS, details).with_calls([pending.call]));
            }
        }
        Ok(())
    }

    fn check_committed(
        &mut self,
        node: NodeId,
        index: Slot,
        commands: &[Bytes],
        responders: &[Responder],
    ) -> Result<(), Failure> {
        self.check_order(node, index)?;

        match self.log.get(index.0 as usize) {
            Some(first) if first.commands == commands => {}
            Some(first) => return Err(self.disagreement(node, index, commands, first)),
            None => self.add_entry(node, index, commands)?,
        }

        for (position, responder) in responders.iter().enumerate() {
            let pending = self.take_pending(node, responder)?;
            if commands.get(position) != Some(&pending.bytes) {
                let details = format!(
                    "{node} outputs entry {index} as {}, but its responder at position {position} \
                     belongs to {}.",
                    names(commands),
                    pending.describe()
                );
                return Err(Failure::new(rules::RESPONDERS, details).with_calls([pending.call]));
            }
        }
        Ok(())
    }

    fn check_order(&mut self, node: NodeId, index: Slot) -> Result<(), Failure> {
        let member = self.member(node);
        let next = member.next;
        let (rule, reason) = if !member.has_membership {
            (rules::MEMBERSHIP, "has not output `Output::Membership` since its start".to_owned())
        } else if member.is_paused {
            (rules::PAUSED, "its replica is loading a snapshot".to_owned())
        } else if index != next {
            (rules::ORDER, format!("its replica has {next} entries, and needs entry {next} next"))
        } else {
            member.next = index.next();
            return Ok(());
        };
        Err(Failure::new(rule, format!("{node} outputs entry {index}, but {reason}.")))
    }

    /// Checks the commands of an entry that no member has output before.
    fn add_entry(&mut self, node: NodeId, index: Slot, commands: &[Bytes]) -> Result<(), Failure> {
        for command in commands {
            let invalid = |reason: &str| {
                let name = name(command);
                let details = format!("{node} outputs {name} in entry {index}, but {reason}.");
                Failure { commands: vec![name], ..Failure::new(rules::VALIDITY, details) }
            };

            let Some(proposal) = self.proposals.get_mut(command) else {
                return Err(invalid("nobody has proposed these bytes"));
            };
            if let Some(earlier) = proposal.committed {
                let first = self.log.get(earlier.0 as usize).map(|entry| entry.call);
                let failure = invalid(&format!("its only proposal is already in entry {earlier}"));
                return Err(failure.with_calls([proposal.call]).with_calls(first));
            }
            if let Some(Refusal { error, call }) = proposal.refusal {
                let reason = format!(
                    "its proposal has failed with {error:?}. Only `OutcomeUnknown` allows that"
                );
                return Err(invalid(&reason).with_calls([proposal.call, call]));
            }
            proposal.committed = Some(index);
            self.last_command = Some(index);
        }

        self.log.push(Entry { commands: commands.to_vec(), node, call: self.call });
        Ok(())
    }

    /// Explains that `node` has output `commands` in the place of the entry `first`.
    fn disagreement(
        &self,
        node: NodeId,
        index: Slot,
        commands: &[Bytes],
        first: &Entry,
    ) -> Failure {
        let mut details = format!(
            "A committed entry has changed: {node} outputs entry {index} as {}, but {} has output it \
             as {}.",
            names(commands),
            first.node,
            names(&first.commands)
        );

        let members = self.members.iter();
        let restarted: Vec<_> =
            members.filter(|(_, member)| member.started_in > first.call).collect();
        if !restarted.is_empty() {
            let nodes: Vec<_> = restarted.iter().map(|(node, _)| node.to_string()).collect();
            details += &format!(
                " In between, {} restarted. The entry was lost, either in a restart or to a later \
                 leader.",
                nodes.join(" ")
            );
        }

        // The leader that has replaced the entry is probably that of the highest term.
        let election = self.elections.iter().max_by_key(|election| election.term);
        let concerned = first.commands.first().into_iter().chain(commands.first());
        let proposals = concerned.clone().filter_map(|command| self.proposals.get(command));
        let failure = Failure::new(rules::AGREEMENT, details)
            .with_calls([first.call])
            .with_calls(election.map(|election| election.call))
            .with_calls(proposals.map(|proposal| proposal.call));
        Failure { commands: concerned.map(|command| name(command)).collect(), ..failure }
    }

    fn check_read(
        &mut self,
        node: NodeId,
        responder: &Responder,
        query: &Bytes,
    ) -> Result<(), Failure> {
        let pending = self.take_pending(node, responder)?;
        let required = match pending.kind {
            PendingKind::Read(required) if pending.bytes == *query => required,
            _ => {
                let details = format!(
                    "{node} outputs `ReadReady` with the query {:?}, but with the responder of {}.",
                    name(query),
                    pending.describe()
                );
                return Err(Failure::new(rules::RESPONDERS, details).with_calls([pending.call]));
            }
        };

        let member = &self.members[&node];
        let Some(index) = required.filter(|index| *index >= member.next) else { return Ok(()) };
        let missed = &self.log[index.0 as usize];
        let mut details = format!(
            "{node} answers {} from {} entries, but {} had output entry {index}, {}, before that \
             read began.",
            pending.describe(),
            member.next,
            missed.node,
            names(&missed.commands)
        );

        let term = member.status.term;
        let newer = self.elections.iter().rfind(|election| election.term > term);
        if let Some(Election { node: leader, term: newer, .. }) = newer {
            details +=
                &format!(" {node} is still in term {term}, but {leader} has won term {newer}.");
        }
        let election = newer.map(|election| election.call).or(member.won_in);
        let failure = Failure::new(rules::READS, details);
        Err(failure.with_calls([missed.call, pending.call]).with_calls(election))
    }

    fn check_failed(
        &mut self,
        node: NodeId,
        responder: &Responder,
        error: RequestError,
    ) -> Result<(), Failure> {
        let pending = self.take_pending(node, responder)?;
        let Some(proposal) = self.proposals.get_mut(&pending.bytes) else { return Ok(()) };
        if error == RequestError::OutcomeUnknown {
            return Ok(());
        }

        proposal.refusal = Some(Refusal { error, call: self.call });
        let Some(index) = proposal.committed else { return Ok(()) };
        let entry = &self.log[index.0 as usize];
        let details = format!(
            "{node} fails {} with {error:?}, but {} has output it in entry {index}. Only \
             `OutcomeUnknown` allows that.",
            pending.describe(),
            entry.node
        );
        Err(Failure::new(rules::VALIDITY, details).with_calls([pending.call, entry.call]))
    }

    fn take_pending(&mut self, node: NodeId, responder: &Responder) -> Result<Pending, Failure> {
        self.member(node).pending.remove(&ResponderId::of(responder)).ok_or_else(|| {
            let details =
                format!("{node} outputs a responder that is not from `propose` or `read`.");
            Failure::new(rules::RESPONDERS, details)
        })
    }
}

impl Pending {
    fn describe(&self) -> String {
        match self.kind {
            PendingKind::Proposal => format!("the proposal of {}", name(&self.bytes)),
            // A replica that asks for a read index has no query.
            PendingKind::Read(_) if self.bytes.is_empty() => "a read".to_owned(),
            PendingKind::Read(_) => format!("the read {}", name(&self.bytes)),
        }
    }
}
