//! `synod member recover`: lets one stopped node go on alone after its group has lost its majority.
//!
//! The command builds the newest state that the directory has, and prepares it for new use: the lost
//! entries may have issued versions and tokens, granted locks and moved shards. It saves that state
//! as a snapshot, with a [forced](Membership::forced) membership.

mod sharded;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use clap::Args;
use cluster::registry::GroupId;
use futures_util::future::join_all;
use lockmgr::LockStateMachine;
use net::{
    Addr, Identity,
    handshake::{INFO_SERVICE, fetch_info},
};
use paxos::{
    Ballot, Membership,
    agreement::{self, Record},
    core::NodeRecord,
};
use paxosrsm::{Codec, Restored, Sessions, Slot, StateMachine, state_machine::fingerprint};
use protocol::{Gid, Lsn, NodeId, record};
use serde_json::json;
use shardmaster::ShardMaster;
use wal::{NodeStorage, OpenError, SnapshotId, StreamId};

use crate::{
    commands::status::PROBE_TIMEOUT,
    data_dir::{self, DataDir},
    endpoints::Endpoints,
    error::{CliError, Exit},
    flags::Format,
    output, security, settings,
};

/// The number of versions that a recovered store skips: four months of 100,000 writes a second.
const SKIPPED_VERSIONS: u64 = 1_000_000_000_000;
/// The number of fencing tokens that a recovered lock service skips.
const SKIPPED_TOKENS: u64 = 1_000_000_000_000;

/// The flags of `synod member recover`.
#[derive(Args)]
pub(super) struct RecoverFlags {
    /// Use this directory of a stopped node.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    data: PathBuf,
    /// Change the directory, and accept the loss. Without this flag, only show what it has.
    #[arg(long)]
    yes: bool,
}

/// What the flags of `synod member` contribute.
pub(super) struct Options<'a> {
    /// The one group to recover, if not all that the node hosts.
    pub(super) group: Option<Gid>,
    /// The shardmaster's replicas, if they are not those that the directory has noted.
    pub(super) master: Option<&'a Endpoints>,
    pub(super) timeout: Duration,
    pub(super) format: Format,
}

/// One replica of a stopped node, with the newest state that its files yield.
struct Survivor<M> {
    node: NodeId,
    storage: NodeStorage,
    state: Restored<M>,
    membership: Arc<Membership>,
    /// The addresses with which the node was started, which may be newer than the membership's.
    addresses: BTreeMap<NodeId, (String, u64)>,
    promised: Ballot,
    /// The end of all slots that the log mentions.
    log_end: Slot,
    last_record: Lsn,
}

pub(super) async fn run(flags: &RecoverFlags, options: Options<'_>) -> Result<(), CliError> {
    let recovery = Recovery { flags, options };
    if let Some((data, _)) = data_dir::replica_of_start(&flags.data) {
        let hint = format!("pass --data {}", data.display());
        return Err(CliError::usage(format!("a node's replicas are recovered together: {hint}")));
    }
    if data_dir::is_of_start(&flags.data) {
        return start::run(&recovery).await;
    }
    if !flags.data.join(wal::IDENTITY_FILE).exists() {
        let hint = "run this on a surviving node, with its --data";
        let message = format!("{} holds no node: {hint}", flags.data.display());
        return Err(CliError::new(Exit::Environment, message));
    }
    recover_layer(&recovery).await
}

/// Recovers a node of `synod serve`.
async fn recover_layer(recovery: &Recovery<'_>) -> Result<(), CliError> {
    let Recovery { flags, options } = recovery;
    let dir = DataDir::open(&flags.data)?;
    let node = wal::DiskIdentity::peek(&*dir.disk)?.node;
    let (service, noted) = (settings::read_service(&dir.path), settings::read(&dir.path)?);
    let setting = |name: &str| noted.get(name).and_then(|value| value.as_str()).unwrap_or_default();
    if !settings::PAXOS_SERVICES.contains(&service.as_str()) {
        let services = "kvpaxos, shardmaster, shardkv or lockmgr";
        return Err(CliError::usage(format!("{} holds no node of {services}", dir.path.display())));
    }
    let groups: BTreeSet<Gid> =
        setting("groups").split(',').map(|gid| gid.parse().map_or(Gid::NONE, Gid)).collect();
    let mut storages =
        NodeStorage::open_shared_on(dir.disk.clone(), node, <_>::default(), &groups)?;
    storages.retain(|storage| {
        let is_selected = options.group.is_none_or(|gid| gid == storage.group);
        is_selected && !storage.cluster.is_removed(storage.group)
    });
    if storages.is_empty() {
        let message = format!(
            "node {} was removed, or does not host that group: use another directory",
            node.0
        );
        return Err(CliError::new(Exit::NotFound, message));
    }
    match service.as_str() {
        settings::KV_SERVICE => {
            let initial = |_| Sessions::new(kvpaxos::Store::default());
            let prepare = async |store: &mut Sessions<kvpaxos::Store>, _: &Membership| {
                store.machine_mut().skip_versions(SKIPPED_VERSIONS);
                Ok(format!("it has {} keys", store.machine().table().len()))
            };
            recovery.run(node, storages, initial, prepare).await
        }
        settings::LOCKS_SERVICE => {
            let prepare = async |locks: &mut LockStateMachine, _: &Membership| {
                Ok(prepare_locks(locks).to_owned())
            };
            recovery.run(node, storages, |_| LockStateMachine::default(), prepare).await
        }
        settings::SHARDMASTER_SERVICE => {
            let prepare = async |master: &mut Sessions<ShardMaster>, _: &Membership| {
                sharded::prepare_master(master.machine_mut(), Gid::NONE).await
            };
            recovery.run(node, storages, |_| initial_master(), prepare).await
        }
        _ => {
            let Options { master, timeout, .. } = recovery.options;
            let noted = || setting("master").parse().map_err(CliError::usage);
            let master = master.cloned().map_or_else(noted, Ok)?;
            let prepare = async |group: &mut shardkv::Group, membership: &Membership| {
                sharded::prepare_group(group, membership.group, &master, timeout).await
            };
            recovery.run(node, storages, shardkv::Group::new, prepare).await
        }
    }?;
    eprintln!(
        "node {} is now the only member: delete the other directories, start it with `synod serve \
         {service} --data {}`, and add nodes with `synod member add`",
        node.0,
        flags.data.display()
    );
    Ok(())
}

fn initial_master() -> Sessions<ShardMaster> {
    Sessions::new(ShardMaster::new(<_>::default(), shardmaster::DEFAULT_SHARDS))
}

/// Ends all sessions, and returns a remark for the operator.
fn prepare_locks(locks: &mut LockStateMachine) -> &'static str {
    locks.revoke_all(SKIPPED_TOKENS);
    "all lock sessions end: start the node only once the longest lease has run out"
}

struct Recovery<'a> {
    flags: &'a RecoverFlags,
    options: Options<'a>,
}

impl Recovery<'_> {
    /// Shows and prepares each replica, and saves them if nothing was refused. `prepare` returns a
    /// remark for the operator.
    async fn run<M: StateMachine>(
        &self,
        node: NodeId,
        storages: Vec<NodeStorage>,
        initial: impl Fn(Gid) -> M,
        prepare: impl AsyncFn(&mut M, &Membership) -> Result<String, CliError>,
    ) -> Result<(), CliError> {
        let mut survivors = Vec::new();
        for storage in storages {
            let gid = storage.group;
            let survivor = Survivor::read(node, storage, initial(gid))?;
            survivor.print(gid.is_some().then_some(GroupId::Shards(gid)), self.options.format)?;
            survivors.push(survivor);
        }
        for survivor in &mut survivors {
            survivor.check_others_are_down().await?;
            eprintln!("{}", prepare(&mut survivor.state.machine, &survivor.membership).await?);
        }
        self.save(|| survivors.into_iter().try_for_each(Survivor::save))
    }

    /// Runs `write`, if the operator has accepted the loss.
    fn save(&self, write: impl FnOnce() -> io::Result<()>) -> Result<(), CliError> {
        if !self.flags.yes {
            let message = "nothing was changed: choose the directory with the most slots and add \
                 --yes; what the group acknowledged after those slots is then lost for good";
            return Err(CliError::new(Exit::Refused, message));
        }
        let data = self.flags.data.display();
        write().map_err(|error| {
            let hint = "do not start the node until this command has succeeded";
            CliError::new(Exit::Storage, format!("cannot write in {data} ({error}): {hint}"))
        })
    }
}

fn refusal(reason: impl std::fmt::Display) -> CliError {
    CliError::new(Exit::Refused, format!("nothing was changed: {reason}"))
}

fn node_is_up(NodeId(id): NodeId) -> CliError {
    refusal(format!(
        "node {id} is up: a group with a majority needs no recovery, only a replacement for the lost \
         node; otherwise stop node {id} and compare the directories"
    ))
}

impl<M: StateMachine> Survivor<M> {
    /// Applies the log to the newest snapshot, up to the first slot without a value.
    ///
    /// A mere vote counts, because it may have been acknowledged. Values beyond a gap do not: they
    /// may build on the missing one.
    fn read(node: NodeId, mut storage: NodeStorage, initial: M) -> Result<Self, CliError> {
        let newest = storage.snapshots.newest(StreamId(storage.group.0), Restored::read)?;
        newest.skipped.iter().for_each(|error| eprintln!("skipped a snapshot: {error}"));
        let mut state = match newest.snapshot {
            Some((_, state)) => {
                state.ok_or_else(|| refusal("another version wrote the snapshot"))?
            }
            None => Restored::initial(initial),
        };
        let (mut membership, mut addresses, mut is_older_copy) = (None, BTreeMap::new(), false);
        let records = (storage.recovered.0, std::mem::take(&mut storage.recovered.1));
        let replayed = record::replay(records, |records| {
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
        let ((acceptor, learner), last_record) = replayed.map_err(OpenError::from)?;
        let membership = membership.filter(|it| it.member(node).is_some() && !is_older_copy);
        let membership = membership.ok_or_else(|| {
            refusal("the group never had this directory, or has refused or removed it: use another")
        })?;
        let vote = |slot| acceptor.vote(slot).map(|vote| &vote.value);
        while let Some(value) = learner.value(state.applied).or(vote(state.applied)) {
            for command in value.commands().unwrap_or_default().iter().filter_map(Codec::decode) {
                state.machine.apply(command);
            }
            state.applied.0 += 1;
        }
        let votes = acceptor.votes(state.applied..Slot::END).map(|vote| vote.slot);
        let slots = votes.chain(learner.values_from(state.applied).map(|(slot, _)| slot));
        let log_end = slots.map(Slot::next).fold(state.applied.max(learner.committed()), Slot::max);
        let promised = acceptor.promised();
        Ok(Self { node, storage, state, membership, addresses, promised, log_end, last_record })
    }

    fn print(&self, group: Option<GroupId>, format: Format) -> Result<(), CliError> {
        let (node, gid, slots) = (self.node.0, self.storage.group, self.state.applied.0);
        let object = json!({"node": node, "group": gid.0, "slots": slots,
            "replica": group.map(|group| group.to_string()),
            "membership": self.membership.number});
        let of_group = group.map_or(String::new(), |group| format!(" of {group}"));
        let text = format!("node {node}{of_group} has {slots} slots, and {}", self.membership);
        output::print_result(format, &object, &text, &text)
    }

    /// Fails if another member runs. It may have more data, a majority, or be recovered already.
    async fn check_others_are_down(&self) -> Result<(), CliError> {
        let members = self.membership.members().map(|(node, member)| (node, &member.address));
        let noted = self.addresses.iter().map(|(node, (address, _))| (*node, address));
        let others = members.chain(noted).filter(|(node, _)| *node != self.node);
        let check_is_down = async |(node, address): (NodeId, &String)| {
            let addr = Addr::from(address.as_str());
            let hello = Identity::client().hello(INFO_SERVICE);
            match fetch_info(&*security::network(), &addr, &hello, PROBE_TIMEOUT).await {
                Ok(info) if info.node == node && info.cluster == self.storage.cluster.id() => {
                    Err(node_is_up(node))
                }
                Err(error) if error.is_denied() => {
                    let message = format!("not applied: a member may be up at {addr}: {error}");
                    Err(CliError::new(Exit::Environment, message))
                }
                _ => Ok(()),
            }
        };
        join_all(others.map(check_is_down)).await.into_iter().collect()
    }

    /// Saves the state in place of the whole log. The membership goes first, so that the old group
    /// never gets a replica with the changed state.
    fn save(mut self) -> io::Result<()> {
        let forced = self.membership.forced(self.node);
        self.state.applied_hash =
            fingerprint(self.state.applied_hash, &forced.number.to_le_bytes());
        self.append(&NodeRecord::Membership(Arc::new(forced)))?;
        let (stream, floor) = (StreamId(self.storage.group.0), self.log_end.next());
        let id = SnapshotId { stream, index: floor.0 };
        self.storage.snapshots.save(&id, self.state.to_payload().into_payload())?;
        let checkpoint = Record::Checkpoint { promised: self.promised, floor, committed: floor };
        self.append(&checkpoint.into())?;
        self.storage.snapshots.retain(stream, &|index| index == floor.0)
    }

    fn append(&mut self, record: &NodeRecord) -> io::Result<()> {
        let mut bytes = Vec::new();
        record::encode(record, &mut bytes);
        self.storage.log.append(&bytes);
        self.storage.log.submit();
        self.last_record.0 += 1;
        wal::await_durable(&mut self.storage.log, self.last_record).map(drop)
    }
}

pub(super) const HELP: &str = "\
Examples:
  synod member recover --data data/2           show what the directory has
  synod member recover --data data/2 --yes     go on with it alone

Use this only if a majority of a group is gone for good. Stop its other nodes, run the command
without --yes on each directory that is left, and choose the one with the most slots. WRITES THAT THE
GROUP ACKNOWLEDGED AFTER THOSE SLOTS ARE LOST. Recover only one directory, and delete the others: a
majority of old nodes that cannot reach the new group would serve again.

Under `synod start`, one command recovers all replicas of the node, and its usual line then starts
it. Recover group 1 first, keep the other nodes running, and pass one of them as --addr.

Under `synod serve`, recover the shardmaster first, while what is left of the groups runs. A group
needs the shardmaster: the one in its directory, or the one at --addr. --group selects one of a
node's groups.

If no directory of a group is left, see `synod cluster leave --help`.";
