//! Multi-Paxos as a [`Consensus`]. No other file of the replica knows the protocol.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::ConnectionClass;
use paxos::{
    Ballot,
    core::{self, Fx, Paxos, PeerRequest, Request, RoleChangeReason},
};
use protocol::{NodeId, Responder, Time};

use crate::{
    ConsensusEngine, RecoveredRecords,
    consensus::{Consensus, Level, Membership, MembershipChange, Output, Role, Slot, Status, Stop},
    server::{self, NodeSetup, StartFuture},
};

impl Consensus for Paxos {
    fn propose(&mut self, _: Time, command: Bytes, responder: Responder, fx: &mut Fx) {
        self.on_command(responder, command, fx);
    }

    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Fx) {
        self.on_read(responder, query, fx);
    }

    fn compact(&mut self, upto: Slot, fx: &mut Fx) {
        self.on_compact(upto, fx);
    }

    fn pause(&mut self) {
        self.on_pause_delivery();
    }

    fn install(&mut self, upto: Slot, fx: &mut Fx) {
        self.on_install(upto, fx);
    }

    fn leader(&self) -> Option<NodeId> {
        Self::leader(self)
    }

    fn status(&self) -> Status {
        let status = Self::status(self);
        let role = match self.role() {
            core::Role::Follower => Role::Follower,
            core::Role::Candidate(_) => Role::Candidate,
            core::Role::Leader(_) => Role::Leader,
        };
        Status {
            role,
            term: status.ballot.round,
            leader: status.leader,
            membership: status.membership,
            member: status.member,
            peers: status.peers,
            waiting_for: status.waiting_for,
            committed: status.committed,
            floor: status.floor,
            lease_reads: status.lease_reads,
        }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        Self::membership(self)
    }

    fn change_membership(
        &mut self,
        now: Time,
        expected: u64,
        change: &MembershipChange,
        responder: Responder,
        fx: &mut Fx,
    ) -> Option<Responder> {
        self.on_change(now, responder, expected, change, fx);
        None
    }

    fn reachable_leader(&self) -> Option<NodeId> {
        Self::reachable_leader(self)
    }

    fn set_behind(&mut self, is_behind: bool) {
        Self::set_behind(self, is_behind);
    }

    fn resign(&mut self, now: Time) {
        self.on_resign(now);
    }

    fn transfer_leadership(&mut self, now: Time, to: NodeId) {
        _ = self.on_transfer(now, to);
    }

    fn on_snapshot_rejected(&mut self) {
        self.fetch_from_next_peer();
    }
}

impl TryFrom<core::Output> for Output {
    type Error = core::Ignored;

    fn try_from(output: core::Output) -> Result<Self, core::Ignored> {
        Ok(match output {
            core::Output::Decided { slot, value, responders } => match value.commands() {
                Some(commands) => Self::Committed { index: slot, commands, responders },
                None => Self::Stopped(Stop::Undecodable(slot)),
            },
            core::Output::ReadReady { responder, query } => Self::ReadReady { responder, query },
            core::Output::Failed { responder, error } => Self::Failed { responder, error },
            core::Output::NeedSnapshot { from, upto } => Self::NeedSnapshot { from, upto },
            core::Output::Changed { responder, membership } => {
                Self::Changed { responder, membership }
            }
            core::Output::Membership { membership, addresses } => {
                Self::Membership { membership, addresses }
            }
            core::Output::Removed => Self::Stopped(Stop::Removed),
            core::Output::VotesLost => Self::Stopped(Stop::VotesLost),
            core::Output::Refused(refusal) => Self::Stopped(Stop::Refused(refusal)),
            core::Output::FounderDiffers { peer, reason } => {
                Self::Notice(Level::WARN, format!("cannot found the group with {peer}: {reason}"))
            }
            core::Output::RoleChanged { ballot, reason, .. } => describe_role(ballot, reason),
            core::Output::Contradiction { slot } => Self::Notice(
                Level::ERROR,
                format!(
                    "a peer has another value in slot {slot}, so a node was probably started from \
                     an older copy: stop the writers and compare the replicas with `synod status`"
                ),
            ),
            core::Output::Ignored(reason) => return Err(reason),
        })
    }
}

fn describe_role(ballot: Ballot, reason: RoleChangeReason) -> Output {
    let text = match reason {
        RoleChangeReason::Elected => format!("became the leader with ballot {ballot}"),
        RoleChangeReason::Transferred => "stepped down to transfer the leadership".to_owned(),
        RoleChangeReason::CampaignStarted => format!("started an election with ballot {ballot}"),
        _ if ballot == Ballot::NONE => {
            return Output::Notice(Level::WARN, format!("knows no leader: {reason:?}"));
        }
        _ => format!("follows {} with ballot {ballot}", ballot.node),
    };
    Output::Notice(Level::INFO, text)
}

/// Refuses the options that only a `paxos::Node` reads, a mode that has no log, and a founding that lets
/// an emptied disk vote.
fn check_options(config: &paxos::Config) -> Result<(), String> {
    let default = paxos::Config::join(config.me);
    let (option, next_step) = if config.compact_after != default.compact_after {
        ("compact_after", "use `Builder::snapshot_bytes`")
    } else if config.request_timeout != default.request_timeout {
        ("request_timeout", "use `Client::timeout`")
    } else if config.seed != default.seed {
        ("seed", "use `NodeStorage::seed`")
    } else if config.mode != default.mode {
        ("mode", "keep `Mode::Append`")
    } else if config.can_found_with_majority {
        ("can_found_with_majority", "start one node, and add the others with `Client::add_voter`")
    } else {
        return Ok(());
    };
    Err(format!("`paxos::Config::{option}` does not apply to a replicated service: {next_step}"))
}

impl ConsensusEngine for paxos::Config {
    type Consensus = Paxos;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<Paxos, String> {
        check_options(self)?;
        Paxos::recover(self.clone(), seed, applied, records).map_err(|error| error.to_string())
    }

    fn prepare(&mut self, addresses: BTreeMap<NodeId, String>) {
        self.addresses.extend(addresses);
    }

    fn is_joining(&self) -> bool {
        self.members.is_empty()
    }

    fn connection_class(request: &Request) -> ConnectionClass {
        // `Prepare` is bulk traffic, because its reply can carry large values.
        match request {
            Request::Founding(_)
            | Request::Peer(
                _,
                PeerRequest::Heartbeat(_) | PeerRequest::Probe(_) | PeerRequest::TimeoutNow(_),
            ) => ConnectionClass::Control,
            _ => ConnectionClass::Bulk,
        }
    }

    fn call_timeout(request: &Request) -> Duration {
        request.timeout()
    }

    /// Has the same body as the default. The override saves build time: the server is compiled
    /// here, and not again in each dependent crate.
    #[inline(never)]
    fn start(setup: NodeSetup<Self>) -> StartFuture<Self> {
        Box::pin(server::start(setup))
    }
}
