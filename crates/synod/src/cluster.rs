//! `synod cluster`: shows and changes the configuration of a sharded store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use paxosrsm::{Coded, front::Errands};
use serde_json::json;
use shardkv::{Answer, ConfigNum, Gid, Question, ShardId};
use shardmaster::{Change, Client, Refusal};
use tokio::time::{Instant, sleep};

use crate::{
    cli::{self, ClusterWhat, Format},
    failure::{Exit, Failure},
    print::{self, row},
    settings::Addresses,
    status::{self, PROBE_TIMEOUT, RETRY_PAUSE},
};

/// How long `--wait` and `--drain` wait, unless `--timeout` is longer.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(flags: cli::Cluster, format: Format) -> Result<(), Failure> {
    let seed = u64::from(std::process::id());
    let master = flags.master.ok_or_else(|| Failure::usage(crate::store::NO_MASTER))?;
    let store = shardkv::Connections::new(Arc::new(net::Tcp), flags.client.cluster, master.0, seed);
    let mut master = Client::new(store.master().clone(), seed);
    master.budget = Duration::from_millis(flags.client.timeout);
    let mut admin = Admin { store, master, format };
    match flags.what {
        ClusterWhat::Members => admin.members().await,
        ClusterWhat::Config { number } => admin.config(number.map(ConfigNum)).await,
        ClusterWhat::Join { group, peers, wait } => {
            if group.len() != peers.len() {
                return Err(Failure::usage(
                    "each --group needs its own --peers, in the same order",
                ));
            }
            let mut joining = BTreeMap::new();
            for (gid, peers) in group.into_iter().map(Gid).zip(peers) {
                admin.check_joining(gid, &peers).await.map_err(|Failure { exit, why }| {
                    Failure::new(exit, format!("not applied: {gid} cannot join: {why}"))
                })?;
                let members = peers.0.iter().map(|(node, addr)| (*node, addr.to_string()));
                if joining.insert(gid, members.collect()).is_some() {
                    return Err(Failure::usage(format!("{gid} is named twice")));
                }
            }
            admin.change(Change::Join(joining), wait).await
        }
        ClusterWhat::Leave { group, last, drain } => {
            let leaving: BTreeSet<Gid> = group.into_iter().map(Gid).collect();
            let groups = admin.master.map(None).await?.groups;
            if !last && !groups.is_empty() && groups.keys().all(|gid| leaving.contains(gid)) {
                let why = "not applied: no group would be left; join another first, or add --last";
                return Err(Failure::new(Exit::Refused, why));
            }
            admin.change(Change::Leave(leaving), drain).await
        }
        ClusterWhat::Move { shard, key, group, wait } => {
            let shard = match key {
                Some(key) => admin.master.map(None).await?.shard_of(key.as_bytes()),
                None => ShardId(shard.unwrap_or_default()),
            };
            admin.change(Change::Move(shard, Gid(group)), wait).await
        }
        ClusterWhat::Rebalance { automatic: Some(is_on), .. } => {
            admin.master.automatic(is_on).await?;
            print::result(format, &json!({"automatic": is_on}), "", "ok")
        }
        ClusterWhat::Rebalance { dry_run, .. } => {
            let plan = admin.master.overview().await?.plan;
            for (shard, to) in plan.map_err(|why| shardmaster::Error::from(Refusal::Calm(why)))? {
                let text = format!("{shard} to {to}");
                print::result(format, &json!({"shard": shard.0, "to": to.0}), &text, &text)?;
            }
            if dry_run { Ok(()) } else { admin.change(Change::Rebalance, false).await }
        }
        ClusterWhat::Found { shards, scheme } => {
            let scheme = match scheme {
                cli::Scheme::Tagged => shardmaster::Scheme::Tagged,
                cli::Scheme::FirstByte => shardmaster::Scheme::FirstByte,
            };
            admin.change(Change::Found(scheme, shards), false).await
        }
    }
}

struct Admin {
    store: shardkv::Connections,
    master: Client,
    format: Format,
}

impl Admin {
    /// Changes the configuration and, with `wait`, waits until every group has installed it.
    async fn change(&mut self, change: Change, wait: bool) -> Result<(), Failure> {
        let draining = match &change {
            Change::Leave(gids) if wait => gids.clone(),
            _ => BTreeSet::new(),
        };
        let num = match self.master.change(change).await {
            Err(shardmaster::Error::Refused(Refusal::Absent(gid))) if !draining.is_empty() => {
                self.departure(&draining, gid).await?
            }
            result => result?,
        };
        if wait && !self.master.installed(num, self.master.budget.max(INSTALL_TIMEOUT)).await? {
            let why = format!("{num} is decided but not yet installed: see synod cluster members");
            return Err(Failure::new(Exit::Unknown, why));
        }
        if !draining.is_empty() {
            let overview = self.master.overview().await?;
            let mut needed = overview.map.groups.keys().copied().chain(overview.needed());
            if let Some(gid) = needed.find(|gid| draining.contains(gid)) {
                let why = format!("{gid} has joined again meanwhile: keep its nodes running");
                return Err(Failure::new(Exit::Refused, why));
            }
        }
        let text = format!("ok, {num} is {}", if wait { "installed" } else { "being installed" });
        let object = json!({"config": num.0, "installed": wait});
        print::result(self.format, &object, &num.0.to_string(), &text)
    }

    /// Finds the configuration by which all these groups had left, for a repeated `leave --drain`.
    async fn departure(&mut self, gids: &BTreeSet<Gid>, absent: Gid) -> Result<ConfigNum, Failure> {
        let map = self.master.overview().await?.map;
        let left = gids.iter().map(|gid| map.departed.get(gid).map(|it| it.left));
        let left: Option<Vec<ConfigNum>> = left.collect();
        let left = left.filter(|_| !gids.iter().any(|gid| map.groups.contains_key(gid)));
        left.and_then(|left| left.into_iter().max()).ok_or_else(|| {
            let why = match map.departed.contains_key(&absent) {
                true => "it has left but may still be needed; drain it separately",
                false => "if it has left, it is no longer needed",
            };
            Failure::new(Exit::NotFound, format!("there is no {absent}: {why}"))
        })
    }

    /// Checks that a group serves, consists of `peers`, and follows no other shardmaster.
    async fn check_joining(&mut self, gid: Gid, peers: &Addresses) -> Result<(), Failure> {
        let (group, budget) = (self.store.at(gid, peers.0.clone()), self.master.budget);
        let deadline = Instant::now() + budget;
        // Only the leader's status lists the other voters.
        let leader = loop {
            let nodes = status::replicas(&group, PROBE_TIMEOUT).await;
            match status::quorum(&nodes) {
                Ok((leader, _)) => break leader.replica.clone(),
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Err(why) => {
                    let error = nodes.iter().find_map(|(_, status)| status.as_ref().err());
                    let error = error.map_or(String::new(), |error| format!(" ({error})"));
                    let why = format!("it has {why}{error}; start its nodes with synod shard");
                    return Err(Failure::new(Exit::Environment, why));
                }
            }
        };
        let voters = leader.agreement.peers.iter().map(|peer| peer.0).chain([leader.me]);
        let voters = BTreeSet::from_iter(voters);
        if !voters.iter().eq(peers.0.keys()) {
            let voters = print::list(voters.iter().map(|node| node.0));
            return Err(Failure::new(
                Exit::Environment,
                format!("--peers must name nodes {voters}"),
            ));
        }
        let mut errands = Errands::new(group, u64::from(gid.0));
        let reply = errands.query(Question::Overview.to_bytes(), budget).await;
        let Some(Answer::Overview(seen)) = reply.ok().and_then(|it| Answer::decode(&it)) else {
            return Err(Failure::new(Exit::Environment, "it did not report its configuration"));
        };
        if seen.config > self.master.map(None).await?.num {
            let cause = "it belongs to another shardmaster, or this one has lost its data";
            let why = format!("it follows {}, which does not exist here; {cause}", seen.config);
            return Err(Failure::new(Exit::Refused, why));
        }
        Ok(())
    }

    async fn members(&mut self) -> Result<(), Failure> {
        let overview = self.master.overview().await?;
        let (map, mut rows) = (&overview.map, Vec::new());
        for gid in map.groups.keys().copied().chain(overview.needed()) {
            let has = overview.reached.get(&gid).map_or(0, |num| num.0);
            let work = overview.work.get(&gid).copied().unwrap_or_default();
            let nodes = map.members(gid).into_iter().flatten();
            let nodes = Vec::from_iter(nodes.map(|(id, at)| format!("{}={at}", id.0))).join(",");
            let (shards, left) = (map.shards_of(gid).count(), !map.groups.contains_key(&gid));
            let object = json!({
                "group": gid.0, "shards": shards, "left": left, "has": has, "work": work, "nodes": nodes,
            });
            print::result(self.format, &object, "", "")?;
            rows.push(row![gid.0, shards, left, has, work, nodes]);
        }
        if self.format != Format::Json {
            return print::table(&["GROUP", "SHARDS", "LEFT", "HAS", "WORK", "NODES"], &rows);
        }
        print::json(&json!({
            "config": map.num.0, "groups": map.groups.len(), "shards": map.places.len(),
            "installed": overview.is_installed(map.num), "automatic": overview.automatic,
        }))
    }

    async fn config(&mut self, num: Option<ConfigNum>) -> Result<(), Failure> {
        let map = self.master.map(num).await?;
        if let Some(num) = num.filter(|num| *num > map.num) {
            let why = format!("there is no {num} yet: {} is the newest", map.num);
            return Err(Failure::new(Exit::NotFound, why));
        }
        let groups = Vec::from_iter(map.groups.keys().map(|gid| gid.0));
        let owners = Vec::from_iter(map.places.iter().map(|place| place.gid.0));
        let object = json!({"config": map.num.0, "groups": groups, "shards": owners});
        print::result(self.format, &object, "", &format!("{}, {} shards", map.num, owners.len()))?;
        let rows = map
            .groups
            .keys()
            .map(|gid| row![gid.0, print::ranges(map.shards_of(*gid).map(|it| it.0))]);
        match self.format {
            Format::Json => Ok(()),
            _ => print::table(&["GROUP", "SHARDS"], &Vec::from_iter(rows)),
        }
    }
}
