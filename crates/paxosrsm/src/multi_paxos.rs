//! Multi-Paxos as a [`Consensus`]. No other file of the replica knows the protocol.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::ConnectionClass;
use paxos::{
    core::{self, Fx, Paxos, PeerRequest, Request},
    notice,
};
use protocol::{NodeId, Responder, Time};

use crate::{
    ConsensusEngine,
    consensus::{Consensus, Membership, MembershipChange, Output, Role, Slot, Status, Stop},
    server::{self, NodeSetup, RecoveredRecords, StartFuture},
};

impl Consensus for Paxos {
    const HAS_UNIQUE_TERMS: bool = false;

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
            core::Output::LeftBehind => Self::Stopped(Stop::LeftBehind),
            core::Output::VotesLost => Self::Stopped(Stop::VotesLost),
            core::Output::Refused(refusal) => Self::Stopped(Stop::Refused(refusal)),
            core::Output::Ignored(reason) => return Err(reason),
            core::Output::FounderDiffers { .. }
            | core::Output::RoleChanged { .. }
            | core::Output::NoLeader(_)
            | core::Output::LeaderReached(_)
            | core::Output::Contradiction { .. } => {
                let (level, text) = notice::describe(&output).expect("these outputs have a line");
                Self::Notice(level, text)
            }
        })
    }
}

/// The default [engine](ConsensusEngine), with the options of Multi-Paxos that apply to a service.
/// Pass it to [`Builder::consensus`](crate::Builder::consensus).
///
/// | instead of this option of [`paxos::Config`] | use |
/// |---|---|
/// | `addresses` | the members in [`Server::builder`](crate::Server::builder) |
/// | `compact_after` | [`Builder::snapshot_bytes`](crate::Builder::snapshot_bytes) |
/// | `tuning.max_held_bytes` | [`Builder::snapshot_bytes`](crate::Builder::snapshot_bytes): a hold ends with the first snapshot at which the log has grown by the size of the download |
/// | `request_timeout` | [`Client::timeout`](crate::Client::timeout) |
/// | `seed` | [`wal::NodeStorage::seed`] |
/// | `can_found_with_majority` | one founder, and [`Client::add_voter`](crate::Client::add_voter) for the others |
#[derive(Clone, Debug)]
#[must_use]
pub struct MultiPaxos(paxos::Config);

impl MultiPaxos {
    /// Returns the default options of node `me`. A node that joins a running group has no `founders`.
    pub fn new(me: NodeId, founders: &[NodeId]) -> Self {
        Self(paxos::Config::new(me, founders.to_vec()))
    }

    /// Sets whether this node [may become the leader](paxos::Config::can_lead). Default: true.
    pub fn can_lead(self, can_lead: bool) -> Self {
        Self(paxos::Config { can_lead, ..self.0 })
    }

    /// Sets whether a leader answers reads [under a lease](paxos::Config::leader_lease). Default: false.
    pub fn leader_lease(self, leader_lease: bool) -> Self {
        Self(paxos::Config { leader_lease, ..self.0 })
    }

    /// Describes the initial state. Founders with different origins do not form a group, and a node
    /// with another origin cannot join. Default: empty.
    pub fn origin(self, origin: impl Into<String>) -> Self {
        Self(paxos::Config { origin: origin.into(), ..self.0 })
    }

    /// Sets whether the configured addresses [always override](paxos::Config::are_addresses_current)
    /// those in the membership. Default: false.
    pub fn are_addresses_current(self, are_addresses_current: bool) -> Self {
        Self(paxos::Config { are_addresses_current, ..self.0 })
    }

    /// Replaces all timeouts and limits of the protocol.
    pub fn tuning(self, tuning: paxos::Tuning) -> Self {
        Self(paxos::Config { tuning, ..self.0 })
    }
}

impl ConsensusEngine for MultiPaxos {
    type Consensus = Paxos;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<Paxos, String> {
        Paxos::recover(self.0.clone(), seed, applied, records).map_err(|error| error.to_string())
    }

    fn prepare(&mut self, addresses: BTreeMap<NodeId, String>) {
        self.0.addresses.extend(addresses);
    }

    fn is_joining(&self) -> bool {
        self.0.members.is_empty()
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
