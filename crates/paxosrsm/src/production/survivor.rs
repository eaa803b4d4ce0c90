//! Lets one stopped Paxos replica go on alone, after its group has lost its majority for good.
//!
//! The newest state that its files yield becomes a snapshot, with a [forced](Membership::forced)
//! membership. What the group has acknowledged beyond that state is lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use net::{Addr, Freshness, Identity, Network, fetch_info, handshake::INFO_SERVICE};
use paxos::{
    Membership,
    agreement::{self, Ballot, Record},
    core::{NodeRecord, NotedAddress},
};
use protocol::{ClusterId, Lsn, NodeId, record};
use wal::{NodeStorage, OpenError};

use crate::{
    Codec, Slot, StateMachine, consensus::UndecodableCommand, snapshot::Restored,
    state_machine::fingerprint,
};

/// A stopped replica that can become the only member of its group.
///
/// The caller must ensure that the [other members](Self::others) never run again.
pub struct Survivor<M> {
    node: NodeId,
    storage: NodeStorage,
    state: Restored<M>,
    membership: Arc<Membership>,
    /// The addresses with which the node was started, which may be newer than the membership's.
    addresses: BTreeMap<NodeId, NotedAddress>,
    progress: Progress,
    promised: Ballot,
    /// The end of all slots that the log mentions.
    log_end: Slot,
    last_record: Lsn,
    /// Whether the replica is still a member, as far as its own log knows.
    is_member: bool,
}

/// How far a survivor has come. Of several survivors, choose the greatest.
///
/// The length alone would mislead. A leader that was cut off has voted for commands that nobody else has,
/// while the others have chosen fewer commands in the same slots, at a higher ballot. So the fields are
/// compared in their order.
///
/// The greatest has every command that any survivor knows to be chosen. It may still lack an acknowledged
/// command for which another has only voted, because a node records later that a slot was chosen. So keep
/// the other directories until you have [compared the states](Survivor::read_state).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Progress {
    /// The end of the slots that the survivor knows to be chosen.
    pub chosen: Slot,
    /// The ballot of the last vote that its state includes beyond those slots, or [`Ballot::NONE`].
    pub ballot: Ballot,
    /// The first slot that its state lacks.
    pub applied: Slot,
}

/// Prints the fields in the order of their comparison.
impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { chosen, ballot, applied } = *self;
        write!(f, "{} chosen slots", chosen.0)?;
        if ballot != Ballot::NONE {
            write!(f, ", then votes up to ballot {ballot}, {} slots in all", applied.0)?;
        }
        Ok(())
    }
}

/// The reason why a group cannot go on from a replica.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    /// The log or the snapshots cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Another version has logged a command.
    #[error(transparent)]
    Undecodable(#[from] UndecodableCommand),
    /// The log begins after the newest intact snapshot, so that going on would lose the whole state.
    #[error(
        "the snapshot that the log needs is missing or unreadable: repair it, or use another directory"
    )]
    SnapshotLost,
    /// The replica is no member, as far as its own log knows.
    #[error("the group never had this directory, or has refused or removed it: use another")]
    NoMember,
    /// This other member runs. It may have more commands or a majority, or be recovered already.
    #[error("nothing was changed, because {0} is up: stop all members before a recovery")]
    MemberIsUp(NodeId),
    /// A server at a member's address does not accept the certificate, and so does not say who it is.
    #[error("a member may be up at {addr}: {reason}")]
    Denied {
        /// The member's address.
        addr: Addr,
        /// Why the connection was denied.
        reason: String,
    },
    /// A member cannot be asked whether it runs.
    #[error(
        "{0}: repair the name server or, if such a machine is gone for good, name it with \
         `Builder::gone`"
    )]
    Unresolved(#[from] UnresolvedNames),
}

/// The addresses whose names do not resolve, each with the cause.
#[derive(Debug, thiserror::Error)]
pub struct UnresolvedNames(pub BTreeMap<Addr, String>);

impl fmt::Display for UnresolvedNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> =
            self.0.iter().map(|(addr, cause)| format!("{addr} ({cause})")).collect();
        write!(f, "a node may be up at a name that does not resolve, {}", names.join(", "))
    }
}

impl<M: StateMachine> Survivor<M> {
    /// Applies the log to the newest snapshot, or to `initial`, up to the first slot without a value.
    ///
    /// A mere vote counts, because it may have been acknowledged. Values beyond a gap do not: they
    /// may build on the missing one.
    pub fn read(node: NodeId, storage: NodeStorage, initial: M) -> Result<Self, SurvivorError> {
        let survivor = Self::read_any(node, storage, initial)?;
        if !survivor.is_member {
            return Err(SurvivorError::NoMember);
        }
        Ok(survivor)
    }

    /// Like [`read`](Self::read), but returns only the state, also of a replica that was removed.
    pub fn read_state(node: NodeId, storage: NodeStorage, initial: M) -> Result<M, SurvivorError> {
        Ok(Self::read_any(node, storage, initial)?.state.machine)
    }

    /// Reads a replica, whether or not it is still a member.
    fn read_any(node: NodeId, mut storage: NodeStorage, initial: M) -> Result<Self, SurvivorError> {
        let mut state = Self::read_newest_snapshot(&storage, initial)?;

        // Paxos replays its own records. Of each other kind of record, the latest one counts.
        let mut membership = None;
        let mut addresses = BTreeMap::new();
        let mut is_older_copy = false;
        let encoded = std::mem::take(&mut storage.recovered.records);
        let replayed = record::replay(storage.recovered.first_lsn, encoded, |records| {
            agreement::recover(records.filter_map(|(_, record)| {
                match record {
                    NodeRecord::Agreement(record) => return Some(record),
                    NodeRecord::Membership(saved) => membership = Some(saved),
                    NodeRecord::Addresses(saved) => addresses = saved,
                    NodeRecord::VotesLost => is_older_copy = true,
                    _ => {}
                }
                None
            }))
        });
        let ((acceptor, chosen_log), last_record) = replayed.map_err(OpenError::from)?;

        let membership = membership.ok_or(SurvivorError::NoMember)?;
        let is_member = membership.member(node).is_some() && !is_older_copy;
        if state.applied < chosen_log.floor() {
            return Err(SurvivorError::SnapshotLost);
        }

        // The commands after the snapshot are applied, whether they are chosen or only voted for.
        let chosen = state.applied.max(chosen_log.committed());
        let mut ballot = Ballot::NONE;
        loop {
            let value = match (chosen_log.value(state.applied), acceptor.vote(state.applied)) {
                (Some(value), _) => value,
                (None, Some(vote)) => {
                    ballot = vote.ballot;
                    &vote.value
                }
                (None, None) => break,
            };

            let undecodable = UndecodableCommand(state.applied);
            for command in &value.commands().ok_or(undecodable)? {
                state.machine.apply(Codec::decode(command).ok_or(undecodable)?);
            }
            state.applied.0 += 1;
        }

        // The log may go on beyond a gap. `save` must put its snapshot after all of these slots.
        let votes = acceptor.votes(state.applied..Slot::END).map(|vote| vote.slot);
        let slots = votes.chain(chosen_log.values_from(state.applied).map(|(slot, _)| slot));
        let log_end =
            slots.map(Slot::next).fold(state.applied.max(chosen_log.committed()), Slot::max);

        Ok(Self {
            node,
            storage,
            progress: Progress { chosen, ballot, applied: state.applied },
            state,
            membership,
            addresses,
            promised: acceptor.promised(),
            log_end,
            last_record,
            is_member,
        })
    }

    /// Returns the state in the newest intact snapshot, or `initial` if there is none.
    fn read_newest_snapshot(storage: &NodeStorage, initial: M) -> Result<Restored<M>, OpenError> {
        let newest = storage.snapshots.newest(Restored::read).map_err(OpenError::Snapshots)?;
        for error in &newest.skipped {
            tracing::warn!("skipped a snapshot: {error}");
        }

        match newest.snapshot {
            Some(snapshot) => snapshot.contents.ok_or(OpenError::ForeignSnapshot),
            None => Ok(Restored::initial(initial)),
        }
    }

    /// Returns how far the replica has come. Compare survivors before any [`save`](Self::save), which
    /// raises the result.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns the last membership that the replica has seen.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// Iterates over the other members, once for each address at which they may run.
    pub fn others(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let members = self.membership.members().map(|(node, member)| (node, &*member.address));
        let given = self.addresses.iter().map(|(node, noted)| (*node, &*noted.address));
        members.chain(given).filter(|(node, _)| *node != self.node)
    }

    /// Returns the state. Let it skip the identifiers that the lost entries may have issued.
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.state.machine
    }

    /// Saves the state in place of the whole log. The membership goes first, so that the old group
    /// never gets a replica with the changed state.
    ///
    /// # Errors
    ///
    /// If the disk fails. The replica must not start until it was read and saved again.
    pub fn save(mut self) -> io::Result<()> {
        let forced = self.membership.forced(self.node);
        self.state.applied_hash =
            fingerprint(self.state.applied_hash, &forced.number.to_le_bytes());
        self.append(&NodeRecord::Membership(Arc::new(forced)))?;

        let floor = self.log_end.next();
        self.storage.snapshots.save(floor.0, self.state.to_payload().into_payload())?;

        // The checkpoint truncates the log, so it must follow the snapshot.
        let checkpoint = Record::Checkpoint { promised: self.promised, floor, committed: floor };
        self.append(&checkpoint.into())?;
        self.storage.snapshots.retain(&|index| index == floor.0)
    }

    /// Appends a record to the log, and waits until it is durable.
    fn append(&mut self, record: &NodeRecord) -> io::Result<()> {
        let mut bytes = Vec::new();
        record::encode(record, &mut bytes);
        self.storage.log.append(&bytes);
        self.storage.log.submit();
        self.last_record.0 += 1;
        wal::await_durable(&mut self.storage.log, self.last_record)?;
        Ok(())
    }
}

/// Asks at each address whether one of the [other members](Survivor::others) of `cluster` runs there.
///
/// This catches a mistake, and proves nothing: a member that is cut off is silent too. Each member gets
/// `time_limit` to answer. Call [`check_names`] first.
///
/// # Errors
///
/// [`MemberIsUp`](SurvivorError::MemberIsUp) or [`Denied`](SurvivorError::Denied).
pub async fn check_others_are_down(
    network: &dyn Network,
    cluster: Option<ClusterId>,
    others: &BTreeSet<(NodeId, Addr)>,
    time_limit: Duration,
) -> Result<(), SurvivorError> {
    let hello = Identity::client().hello(INFO_SERVICE);
    let check_is_down = async |node, addr: Addr| {
        let reply = fetch_info(network, &addr, &hello, time_limit).await;
        match reply {
            Ok(info) if info.node == node && info.cluster == cluster => {
                Err(SurvivorError::MemberIsUp(node))
            }
            Err(error) if error.is_denied() => {
                Err(SurvivorError::Denied { addr, reason: error.to_string() })
            }
            _ => Ok(()),
        }
    };

    try_join_all(others.iter().map(|(node, addr)| check_is_down(*node, addr.clone()))).await?;
    Ok(())
}

/// Checks that the name in each of `addrs` resolves now, unless the operator has said that it is `gone`.
///
/// A running member would otherwise seem to be down. Even *unknown host* is no evidence, because some
/// systems report a failed name server in that way.
///
/// # Errors
///
/// With all names that do not resolve.
pub async fn check_names(
    network: &dyn Network,
    addrs: impl IntoIterator<Item = Addr>,
    gone: &[Addr],
) -> Result<(), UnresolvedNames> {
    let look_up = async |addr: Addr| {
        let error = network.resolve(&addr, Freshness::RequireFresh).await.err()?;
        Some((addr, error.to_string()))
    };

    let lookups: Vec<_> =
        addrs.into_iter().filter(|addr| !gone.contains(addr)).map(look_up).collect();
    let failed: BTreeMap<_, _> = join_all(lookups).await.into_iter().flatten().collect();
    if failed.is_empty() { Ok(()) } else { Err(UnresolvedNames(failed)) }
}
