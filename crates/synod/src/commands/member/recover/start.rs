//! Recovers all replicas of a stopped node of `synod start` together.
//!
//! Each becomes the only member of its group. Once the node runs again, the planner retires the nodes
//! that these groups have removed, and fills the set with spares and new nodes.

use std::{path::Path, sync::Arc};

use cluster::{
    NodeError,
    overview::Overview,
    registry::{FIRST_SET, GroupId, Registry},
    storage::{DataDir, Directory, NodeFile},
};
use lockmgr::LockStateMachine;
use net::{Addr, Identity};
use paxosrsm::StateMachine;
use protocol::{Gid, NodeId};
use shardkv::{Connections, Group};

use super::{Recovery, Survivor, initial_master, node_is_up, prepare_locks, refusal, sharded};
use crate::{
    addresses::Addresses,
    commands::start::node_error,
    endpoints::Endpoints,
    error::{CliError, Exit},
    output, security,
};

/// A stopped node, whose directory is locked.
struct StoppedNode<'a> {
    recovery: &'a Recovery<'a>,
    dir: DataDir,
    file: NodeFile,
}

pub(super) async fn run(recovery: &Recovery<'_>) -> Result<(), CliError> {
    let data: &Path = &recovery.flags.data;
    let opened = DataDir::open(Arc::new(Directory(data.to_owned())));
    let (dir, file) = opened.map_err(|error| node_error(error, data))?;
    let file = file.ok_or_else(|| refusal("the directory holds no node"))?;
    let id = file.id.0;
    let gid = file.replicas.first().map(|group| group.set());
    let Some(gid) = gid.filter(|gid| recovery.options.group.is_none_or(|chosen| chosen == *gid))
    else {
        let message = format!("node {id} is a spare, or has another group: use another directory");
        return Err(CliError::new(Exit::NotFound, message));
    };
    let node = StoppedNode { recovery, dir, file };
    if gid == FIRST_SET {
        node.recover_first_set().await?
    } else {
        node.recover_group(gid).await?
    }
    eprintln!(
        "node {id} is now the only node of its set: start it with its usual line; delete the \
         directories of the set's other nodes, and start them with their usual lines or add new ones"
    );
    Ok(())
}

impl StoppedNode<'_> {
    /// Recovers a group of a later set. It needs the running shardmaster.
    async fn recover_group(&self, gid: Gid) -> Result<(), CliError> {
        let mut group = self.read(GroupId::Shards(gid), Group::new(gid)).await?;
        let registry = self.survey(gid, self.file.registry.clone()).await?.registry;
        let options = &self.recovery.options;
        let first_set = Endpoints::Nodes(addresses(&registry, FIRST_SET));
        let (master, identity) = (options.master.unwrap_or(&first_set), group.membership.group);
        let prepare =
            sharded::prepare_group(&mut group.state.machine, identity, master, options.timeout);
        eprintln!("{}", prepare.await?);
        self.recovery.save(|| group.save())
    }

    async fn recover_first_set(mut self) -> Result<(), CliError> {
        let mut group = self.read(GroupId::Shards(FIRST_SET), Group::new(FIRST_SET)).await?;
        let mut registry = self.read(GroupId::Registry, Registry::default()).await?;
        let mut master = self.read(GroupId::Shardmaster, initial_master()).await?;
        let mut locks = self.read(GroupId::Locks, LockStateMachine::default()).await?;

        // The copies of the nodes are committed, so they win over a log with the same version.
        let mut view = self.survey(FIRST_SET, self.file.registry.clone()).await?;
        if registry.state.machine.version > view.registry.version {
            view = self.survey(FIRST_SET, registry.state.machine.clone()).await?;
        }
        if !view.registry.nodes.keys().any(|node| view.is_up(*node)) {
            eprintln!(
                "no other node answers: if nodes have joined since this one stopped, pass one of them \
                 as --addr, or THE CLUSTER FORGETS THEM AND THEIR KEYS"
            );
        }
        let mut newest = view.registry;
        eprintln!(
            "the registry has the nodes {}",
            output::comma_separated(newest.nodes.keys().map(|it| it.0))
        );

        // The shardmaster may not know yet of every group that the registry lists.
        let store = Connections::new(security::network(), [].into(), std::process::id().into());
        let mut maps = vec![group.state.machine.map().clone()];
        for &gid in newest.sets.keys().filter(|gid| **gid != FIRST_SET) {
            maps.extend(
                sharded::adopted_maps(store.group_at(gid, addresses(&newest, gid).0)).await,
            );
        }
        maps.sort_by_key(|map| map.num);
        let shardmaster = master.state.machine.machine_mut();
        maps.into_iter().for_each(|map| shardmaster.restore_config(map));
        eprintln!("{}", sharded::prepare_master(shardmaster, FIRST_SET).await?);
        let (identity, timeout) = (group.membership.group, self.recovery.options.timeout);
        let source =
            sharded::Master::Recovered(shardmaster, Identity::fixed(newest.cluster, self.file.id));
        let prepare =
            sharded::catch_up(&mut group.state.machine, identity, source, &store, timeout);
        eprintln!("{}", prepare.await?);
        eprintln!("{}", prepare_locks(&mut locks.state.machine));

        newest.skip_ids();
        registry.state.machine.clone_from(&newest);
        self.file.registry = newest;
        self.recovery.save(|| {
            group.save().and_then(|()| master.save()).and_then(|()| locks.save())?;
            registry.save()?;
            self.dir.save(&self.file).map_err(|error| match error {
                NodeError::Disk(_, cause) => cause,
                error => std::io::Error::other(error),
            })
        })
    }

    /// Reads and shows one replica. Fails if another member of its group runs.
    async fn read<M: StateMachine>(
        &self,
        group: GroupId,
        initial: M,
    ) -> Result<Survivor<M>, CliError> {
        if !self.file.replicas.contains(&group) {
            return Err(refusal(format!("this directory has no replica of {group}: use another")));
        }
        let storage = self.dir.open_replica(&self.file, group);
        let storage = storage.map_err(|error| node_error(error, &self.recovery.flags.data))?;
        if storage.cluster.is_removed(storage.group) {
            return Err(self.was_removed());
        }
        let survivor = Survivor::read(self.file.id, storage, initial)?;
        survivor.print(Some(group), self.recovery.options.format)?;
        survivor.check_others_are_down().await?;
        Ok(survivor)
    }

    /// Asks all nodes for a newer registry than `known`. Fails if the set has gone on without this
    /// node, or with members of which its replicas have never heard.
    async fn survey(&self, gid: Gid, known: Registry) -> Result<Overview, CliError> {
        let network = security::network();
        let others = self.recovery.options.master.map(Endpoints::addrs).unwrap_or_default();
        let view = cluster::survey(&network, known, &others).await;
        if view.registry.set_of(self.file.id) != Some(gid) {
            return Err(self.was_removed());
        }
        let is_member = |node: &NodeId| {
            GroupId::of_set(gid)
                .any(|group| view.replica(group, *node).is_some_and(|it| it.has_membership))
        };
        let running = view.registry.nodes_of(gid).find(is_member);
        running.map_or(Ok(view), |node| Err(node_is_up(node)))
    }

    fn was_removed(&self) -> CliError {
        let message = format!("node {} was removed: use another directory", self.file.id.0);
        CliError::new(Exit::NotFound, message)
    }
}

fn addresses(registry: &Registry, gid: Gid) -> Addresses {
    let addr = |node| Some((node, Addr::from(registry.nodes.get(&node)?.address.as_str())));
    Addresses(registry.nodes_of(gid).filter_map(addr).collect())
}
