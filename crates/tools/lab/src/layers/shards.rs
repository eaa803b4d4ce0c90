//! The simulation of the sharded store, with single keys or with transactions.

use anyhow::{Result, bail, ensure};
use layer_simulations::{
    Layer::Txn2pc,
    present::{Groups, client_name},
    shard::{
        self, ShardedStore, admin::join_change, node::Machine, script::ShardedCluster, txn_script,
    },
    sim_cluster::{get, put},
};
use protocol::Gid;
use shardkv::ShardId;
use shardmaster::{Change, Scheme};
use simulator::{CheckResult, Fault, b};
use txn2pc::{
    AckAt, Compare, MiniTransaction, Op,
    layer::{Outcome, TxnStatus},
};

use super::{CLIENT_DELAY, CLIENTS, HistoryCheck, Setup, access_key, client, warm_up};
use crate::{
    arguments::Arguments,
    session::{Layer, Session},
};

/// One key for each shard. `a` is in shard 1, `b` in shard 2, and so on. The last key in use is in
/// shard 0.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const SHARDS_PER_GROUP: u16 = 2;

/// A shardmaster and its groups, whose clients use either single keys or transactions.
pub(super) struct Shards {
    history: HistoryCheck,
    /// The clients that run transactions.
    coordinators: Vec<Coordinator>,
}

/// A client that runs transactions.
struct Coordinator {
    /// The store's index of the client.
    client: usize,
    /// The id of the latest transaction that a command has begun.
    latest_txn: Option<u64>,
    is_down: bool,
}

impl Shards {
    pub(super) fn start(
        Setup { plan, group, workload, clients }: Setup,
        layer: layer_simulations::Layer,
        arguments: &mut Arguments<'_>,
    ) -> Result<Session<Self>> {
        let groups = if layer == Txn2pc { None } else { arguments.option("groups", 2..=3)? };
        let groups = groups.unwrap_or(2) as u16;
        let defaults = shard::Params::new(groups.into(), 0, groups * SHARDS_PER_GROUP);
        let keys = &KEYS[..defaults.shards.into()];
        let params =
            shard::Params { layer, group, workload, scheme: Scheme::FirstByte, ..defaults };
        let mut cluster = ShardedCluster::new(params, plan);
        cluster.world.present(Box::new(Groups::WithoutPaxos), CLIENT_DELAY);

        let introduction = if groups == 2 {
            cluster.join(&[1, 2]);
            "Two groups serve four shards, each with one key."
        } else {
            // One at a time, as in the shardmaster's script `join_and_drain`.
            cluster.join(&[1]);
            cluster.join(&[2]);
            "Two groups serve six shards. Group 3 runs, but has not joined."
        };
        cluster.wait_until_installed();

        let coordinators = if layer == Txn2pc {
            let ack_at = match arguments.0.take_key("commit") {
                None | Some("votes") => AckAt::Votes,
                Some("classic") => AckAt::DecisionLogged,
                Some(_) => bail!("commit must be votes or classic"),
            };
            add_coordinators(&mut cluster, keys, ack_at)
        } else {
            add_key_clients(&mut cluster, keys, clients);
            Vec::new()
        };

        warm_up(&mut cluster);
        let layer = Self { history: HistoryCheck::default(), coordinators };
        Ok(Session::new(layer, cluster, introduction))
    }

    /// Executes `txn CLIENT KEY=VALUE... if.KEY=VALUE... KEY...`: writes, conditions and reads.
    fn begin_txn(
        &mut self,
        cluster: &mut ShardedCluster,
        arguments: &mut Arguments<'_>,
    ) -> Result<()> {
        let index = client(arguments, self.coordinators.len())?;
        let coordinator = &mut self.coordinators[index];
        let is_idle =
            !coordinator.is_down && coordinator.latest_txn.is_none_or(|id| cluster.has_outcome(id));
        ensure!(is_idle, "this client is down, or still waits for an outcome");

        let mut txn = MiniTransaction::default();
        while let Some((key, value)) = arguments.0.next_key() {
            match key.strip_prefix("if.") {
                Some(key) => txn.compares.push((b(key), Compare::Value(b(value)))),
                None => txn.ops.push((b(key), Op::Put(b(value)))),
            }
        }
        while let Some(key) = arguments.0.next_pos() {
            txn.ops.push((b(key), Op::Get));
        }
        ensure!(!txn.ops.is_empty(), "add a write, such as a=1, or a key to read");

        coordinator.latest_txn = Some(cluster.submit_txn(coordinator.client, txn));
        cluster.world.with_io(ShardedStore::begin_scripted_txns);
        Ok(())
    }
}

/// Adds the clients that run transactions, and lets them write and read `keys`.
fn add_coordinators(
    cluster: &mut ShardedCluster,
    keys: &[&str],
    ack_at: AckAt,
) -> Vec<Coordinator> {
    // Each client writes within one group, which leaves no votes. Its read finds both leaders.
    let mut coordinators = Vec::new();
    let clients = cluster.add_txn_clients(CLIENTS);
    for (client, written) in clients.into_iter().zip([["a", "c"], ["b", "d"]]) {
        let zeros = written.map(|key| (key, txn_script::put_op("0")));
        cluster.commit(client, &txn_script::txn_of(&zeros));
        cluster.snapshot_read(client, keys);
        cluster.set_ack_at(client, ack_at);
        coordinators.push(Coordinator { client, latest_txn: None, is_down: false });
    }

    cluster.world.system.txns.scripted.begun.clear();
    coordinators
}

/// Adds `count` clients that use single keys, and lets each of them access all `keys`.
fn add_key_clients(cluster: &mut ShardedCluster, keys: &[&str], count: usize) {
    // Only A writes, so that each shard begins with one session.
    for (index, client) in cluster.add_clients(count).into_iter().enumerate() {
        for key in keys.iter().rev() {
            cluster.execute(client, if index == 0 { put(key, "0") } else { get(key) });
        }
    }
}

impl Layer for Shards {
    type Store = ShardedStore;

    fn act(
        &mut self,
        cluster: &mut ShardedCluster,
        name: &str,
        arguments: &mut Arguments<'_>,
    ) -> Result<Option<String>> {
        Ok(Some(match name {
            "move" => {
                let shard = ShardId(arguments.number("a shard's number")?);
                let gid = Gid(arguments.number("a group's number")?);
                cluster.submit_change(Change::Move(shard, gid));
                cluster.world.with_io(ShardedStore::run_admins);
                format!("The operator will move {shard} to {gid} next.")
            }
            "join" => {
                let gid = Gid(arguments.number("a group's number")?);
                let params = &cluster.world.system.params;
                ensure!(
                    params.gids().any(|running| running == gid),
                    "{gid} does not run; `start shardkv groups=3` runs a third group"
                );
                cluster.submit_change(join_change(params, &[gid]));
                cluster.world.with_io(ShardedStore::run_admins);
                format!("The operator will add {gid} next.")
            }
            _ if self.coordinators.is_empty() => return access_key(cluster, name, arguments),
            "txn" => {
                self.begin_txn(cluster, arguments)?;
                "The transaction waits.".into()
            }
            "kill" => {
                let index = client(arguments, self.coordinators.len())?;
                let coordinator = &mut self.coordinators[index];
                cluster.world.system.kill_client(coordinator.client, |_| false);
                coordinator.is_down = true;
                format!("{} crashes, and never comes back.", client_name(index))
            }
            _ => return Ok(None),
        }))
    }

    fn inject(cluster: &mut ShardedCluster, fault: Fault) {
        cluster.inject_link_fault(fault);
    }

    fn after_step(&mut self, cluster: &mut ShardedCluster) -> CheckResult {
        let view = cluster.world.view();
        let latest = cluster.world.system.txns.scripted.begun.iter().rev().take(2 * CLIENTS);
        for (id, begun) in latest {
            let txn = begun.txn_id;
            let participants =
                view.cores().filter_map(|(_, core)| core.machine::<Machine>()?.participant());
            let is_expired = false;
            let shards = participants.flat_map(|participant| participant.group().owned());
            let mut known: Vec<_> =
                shards.map(|(_, owned)| owned.shard.attachment.status(txn, is_expired)).collect();
            match cluster.outcome(*id) {
                Some(Outcome::Committed(_)) => known.push(TxnStatus::Committed),
                Some(Outcome::Aborted(_)) => known.push(TxnStatus::Aborted),
                _ => {}
            }

            if known.contains(&TxnStatus::Committed) && known.contains(&TxnStatus::Aborted) {
                return Err(format!("atomicity: T{txn} is both committed and aborted"));
            }
        }
        self.history.check(cluster)
    }
}
