//! `synod cluster`: who is there, who serves what, and changes of both.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use paxosrsm::{Coded, front::Errands};
use protocol::NodeId;
use serde_json::{Value, json};
use shardkv::{Answer, ConfigNum, Gid, Question, ShardId, ShardMap};
use shardmaster::{Change, Client, Members, Overview, Refusal};

use crate::{
    cli::{self, ClusterWhat, Format},
    failure::{Exit, Failure},
    print,
    settings::Addresses,
    status,
    store::{Connections, Site},
};

mod health;

pub(crate) use health::report;

/// How long a node that is to join may take to answer.
const GLANCE: Duration = Duration::from_secs(1);
/// How long to wait before it is asked again.
const LOOK: Duration = Duration::from_millis(50);

/// Connections to a store, and its shardmaster's client.
struct Reached {
    store: shardkv::Connections,
    master: Client,
    budget: Duration,
}

impl Reached {
    fn new(site: &cli::ClusterSite) -> Self {
        let store = Site::Shard { master: site.master.clone(), cluster: site.cluster };
        let seed = u64::from(std::process::id());
        let Connections::Shard(store) = store.connections(seed) else {
            unreachable!("a sharded site has such connections")
        };
        let mut master = Client::new(store.master().clone(), seed);
        master.budget = site.budget();
        Self { store, master, budget: site.budget() }
    }

    /// Makes a change, and waits until it has come true if that is wanted.
    async fn change(
        &mut self,
        (change, wait): (Change, bool),
        format: Format,
        what: &str,
    ) -> Result<(), Failure> {
        let leaving = match &change {
            Change::Leave(gids) if wait => gids.clone(),
            _ => BTreeSet::new(),
        };
        let num = match self.master.change(change).await {
            Err(shardmaster::Error::Refused(Refusal::Absent(gid))) if !leaving.is_empty() => {
                self.left(&leaving, gid).await?
            }
            ended => ended?,
        };
        if wait && !self.master.installed(num, self.budget.max(Duration::from_secs(60))).await? {
            let why = format!(
                "{num} is decided, but not everything is where it belongs yet: synod cluster members says who is behind"
            );
            return Err(Failure::new(Exit::Unknown, why));
        }
        if !leaving.is_empty() {
            self.are_gone(&leaving).await?;
        }
        match format {
            Format::Json => print::json(&json!({"config": num.0, "installed": wait})),
            Format::Plain => print::line(num.0.to_string()),
            Format::Table => {
                let so_far = if wait { "everything is in its place" } else { "on its way" };
                print::line(format!("ok, {what} with {num}; {so_far}"))
            }
        }
    }

    /// Others may have let them in again while somebody waited for the end of them.
    async fn are_gone(&mut self, leaving: &BTreeSet<Gid>) -> Result<(), Failure> {
        let overview = self.master.overview().await?;
        let there = overview.map.groups.keys().copied().chain(overview.needed());
        match there.into_iter().find(|gid| leaving.contains(gid)) {
            Some(gid) => {
                let why = format!("{gid} has come again meanwhile, and is needed");
                Err(Failure::new(Exit::Refused, why))
            }
            None => Ok(()),
        }
    }

    /// Somebody who was interrupted waits again: with which configuration all of these left, if they are
    /// still needed.
    async fn left(&mut self, leaving: &BTreeSet<Gid>, absent: Gid) -> Result<ConfigNum, Failure> {
        let map = self.master.overview().await?.map;
        let left = leaving.iter().map(|gid| map.departed.get(gid).map(|it| it.left));
        let left: Option<Vec<ConfigNum>> = left.collect();
        let left = left.filter(|_| !leaving.iter().any(|gid| map.groups.contains_key(gid)));
        left.and_then(|left| left.into_iter().max()).ok_or_else(|| {
            let why = match map.departed.contains_key(&absent) {
                true => "it has left, and may still be needed; wait for it by itself",
                false => "if it has left, nobody needs it any more",
            };
            Failure::new(Exit::NotFound, format!("there is no {absent}: {why}"))
        })
    }

    /// A group that nobody can reach would leave its share of the keys with nobody. One that was
    /// started a moment ago is given the time that the command has.
    async fn must_answer(&self, gid: Gid, peers: &Addresses) -> Result<(), Failure> {
        let until = tokio::time::Instant::now() + self.budget;
        loop {
            match self.answers(gid, peers).await {
                Err(_) if tokio::time::Instant::now() < until => tokio::time::sleep(LOOK).await,
                ended => return ended,
            }
        }
    }

    async fn answers(&self, gid: Gid, peers: &Addresses) -> Result<(), Failure> {
        let group = self.store.at(gid, peers.0.clone());
        let (mut up, mut leads) = (0, false);
        let mut why = "nobody leads them yet".to_owned();
        for node in peers.0.keys() {
            match tokio::time::timeout(GLANCE, group.status(*node)).await {
                Ok(Ok(status)) => {
                    let others = status.replica.agreement.peers.iter().map(|(node, _)| *node);
                    let company: BTreeSet<NodeId> = others.chain([*node]).collect();
                    if !company.iter().eq(peers.0.keys()) {
                        let nodes: Vec<String> =
                            company.iter().map(|it| it.0.to_string()).collect();
                        why = format!("node {} votes with {}", node.0, nodes.join(", "));
                        continue;
                    }
                    (up, leads) = (up + 1, leads || status::leads(&status));
                }
                Ok(Err(error)) => why = format!("node {}: {error}", node.0),
                Err(_) => why = format!("node {} does not answer", node.0),
            }
        }
        if up > peers.0.len() / 2 && leads {
            return self.is_ours(gid, group).await;
        }
        let why = format!(
            "{gid} was not let in: {up} of its {} replicas can be reached ({why}); start them with synod shard --groups {}",
            peers.0.len(),
            gid.0
        );
        Err(Failure::new(Exit::Environment, why))
    }

    /// A group that follows a later configuration than there is here has another shardmaster, and its
    /// clients have names that would be given again.
    async fn is_ours(
        &self,
        gid: Gid,
        group: paxosrsm::front::Connections<shardkv::Group>,
    ) -> Result<(), Failure> {
        let mut errands = Errands::new(group, u64::from(gid.0));
        let asked = errands.query(Question::Overview.to_bytes(), self.budget).await;
        let seen = asked.ok().and_then(|bytes| Answer::decode(&bytes));
        let Some(Answer::Overview(seen)) = seen else {
            let why = format!("{gid} was not let in: it does not say how far it is");
            return Err(Failure::new(Exit::Environment, why));
        };
        let mut master = Client::new(self.store.master().clone(), u64::from(gid.0));
        master.budget = self.budget;
        let newest = master.map(None).await?.num;
        if seen.config <= newest {
            return Ok(());
        }
        let why = format!(
            "{gid} was not let in: it follows {}, and the newest here is {newest}; it belongs to another shardmaster, or this one has lost its data",
            seen.config
        );
        Err(Failure::new(Exit::Refused, why))
    }
}

/// `synod cluster`
///
/// # Errors
///
/// Each exit code says whether anything was changed.
pub async fn run(flags: &cli::Cluster, format: Format) -> Result<(), Failure> {
    match &flags.what {
        ClusterWhat::Members(site) => members(&Reached::new(site).master.overview().await?, format),
        ClusterWhat::Join(join) => {
            let mut reached = Reached::new(&join.site);
            if join.group.len() != join.peers.len() {
                let why = "each --group needs its own --peers, in the same order";
                return Err(Failure::new(Exit::Usage, why));
            }
            let mut joining = BTreeMap::new();
            for (gid, peers) in join.group.iter().copied().map(Gid).zip(&join.peers) {
                reached.must_answer(gid, peers).await?;
                if joining.insert(gid, at(peers)).is_some() {
                    return Err(Failure::new(Exit::Usage, format!("{gid} is named twice")));
                }
            }
            let what = format!("{} joined", these(joining.keys()));
            reached.change((Change::Join(joining), join.wait), format, &what).await
        }
        ClusterWhat::Leave(flags) => leave(flags, format).await,
        ClusterWhat::Move(it) => {
            let mut reached = Reached::new(&it.site);
            let shard = match (&it.key, it.shard) {
                (Some(key), _) => reached.master.map(None).await?.shard_of(key.as_bytes()),
                (None, shard) => ShardId(shard.unwrap_or_default()),
            };
            let change = (Change::Move(shard, Gid(it.group)), it.wait);
            reached.change(change, format, &format!("{shard} goes to group {}", it.group)).await
        }
        ClusterWhat::Config(config) => {
            let num = config.number.map(ConfigNum);
            let map = Reached::new(&config.site).master.map(num).await?;
            if let Some(num) = num.filter(|num| *num > map.num) {
                let why = format!("there is no {num} yet: {} is the newest", map.num);
                return Err(Failure::new(Exit::NotFound, why));
            }
            configuration(&map, format)
        }
        ClusterWhat::Rebalance(flags) => rebalance(flags, format).await,
        ClusterWhat::Found(found) => {
            let scheme = match found.scheme {
                cli::Scheme::Tagged => shardmaster::Scheme::Tagged,
                cli::Scheme::FirstByte => shardmaster::Scheme::FirstByte,
            };
            let change = (Change::Found(scheme, found.shards), false);
            let what = format!("the keys are in {} parts", found.shards);
            Reached::new(&found.site).change(change, format, &what).await
        }
    }
}

async fn leave(leave: &cli::Leave, format: Format) -> Result<(), Failure> {
    let leaving: BTreeSet<Gid> = leave.group.iter().copied().map(Gid).collect();
    let what = format!("{} left", these(&leaving));
    let mut reached = Reached::new(&leave.site);
    let there = reached.master.map(None).await?.groups;
    if !leave.last && !there.is_empty() && there.keys().all(|gid| leaving.contains(gid)) {
        let why =
            "nobody would be left to serve anything: let another group join first, or say --last";
        return Err(Failure::new(Exit::Refused, why));
    }
    reached.change((Change::Leave(leaving), leave.drain), format, &what).await
}

/// Some groups, as the subject of a sentence.
fn these<'a>(gids: impl IntoIterator<Item = &'a Gid>) -> String {
    let names: Vec<String> = gids.into_iter().map(|gid| gid.0.to_string()).collect();
    match names.len() {
        1 => format!("group {} has", names[0]),
        _ => format!("the groups {} have", names.join(", ")),
    }
}

fn at(peers: &Addresses) -> Members {
    peers.0.iter().map(|(node, addr)| (*node, addr.to_string())).collect()
}

fn members(overview: &Overview, format: Format) -> Result<(), Failure> {
    let Overview { map, reached, work, .. } = overview;
    let count = |gid: Gid| map.shards_of(gid).count();
    let has = |gid: &Gid| reached.get(gid).copied().unwrap_or_default();
    let nodes = |members: &Members| {
        let nodes: Vec<String> =
            members.iter().map(|(node, at)| format!("{}={at}", node.0)).collect();
        nodes.join(",")
    };
    if format == Format::Json {
        for (gid, joined) in &map.groups {
            print::json(&json!({
                "group": gid.0, "since": joined.came.0, "shards": count(*gid), "has": has(gid).0,
                "work": work.get(gid).copied().unwrap_or_default(), "nodes": nodes(&joined.members),
            }))?;
        }
        return print::json(&json!({
            "config": map.num.0, "groups": map.groups.len(), "shards": map.places.len(),
            "installed": overview.is_installed(map.num), "automatic": overview.automatic,
            "clients": overview.clients,
        }));
    }
    let row = |gid: Gid, shards: String, members: &Members| {
        let work = work.get(&gid).copied().unwrap_or_default().to_string();
        vec![gid.0.to_string(), shards, has(&gid).0.to_string(), work, nodes(members)]
    };
    let there = map.groups.iter();
    let there = there.map(|(gid, joined)| row(*gid, count(*gid).to_string(), &joined.members));
    let left = overview.needed().into_iter();
    let left = left.filter_map(|gid| Some(row(gid, "left".into(), map.members(gid)?)));
    let rows: Vec<Vec<String>> = there.chain(left).collect();
    print::table(&["GROUP", "SHARDS", "HAS", "WORK", "NODES"], &rows)
}

/// Which shards a group has, as ranges.
pub(crate) fn ranges(shards: impl Iterator<Item = ShardId>) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for ShardId(shard) in shards {
        match runs.last_mut() {
            Some((_, end)) if *end + 1 == shard => *end = shard,
            _ => runs.push((shard, shard)),
        }
    }
    let run = |(from, to): &(u16, u16)| match from == to {
        true => from.to_string(),
        false => format!("{from}-{to}"),
    };
    runs.iter().map(run).collect::<Vec<_>>().join(",")
}

fn configuration(map: &ShardMap, format: Format) -> Result<(), Failure> {
    let gids = map.groups.keys().copied().chain([Gid::NONE]);
    let shares: Vec<(Gid, String)> =
        gids.map(|gid| (gid, ranges(map.shards_of(gid)))).filter(|it| !it.1.is_empty()).collect();
    if format == Format::Json {
        let places: Vec<Value> = map.places.iter().map(|place| json!(place.gid.0)).collect();
        return print::json(&json!({
            "config": map.num.0, "groups": map.groups.keys().map(|gid| gid.0).collect::<Vec<_>>(),
            "shards": places,
        }));
    }
    if format == Format::Table {
        print::line(format!("{} of {} parts", map.num, map.places.len()))?;
    }
    let name = |gid: Gid| if gid.is_some() { gid.0.to_string() } else { "nobody".to_owned() };
    let rows: Vec<Vec<String>> =
        shares.into_iter().map(|(gid, shards)| vec![name(gid), shards]).collect();
    print::table(&["GROUP", "SHARDS"], &rows)
}

async fn rebalance(flags: &cli::Rebalance, format: Format) -> Result<(), Failure> {
    let mut reached = Reached::new(&flags.site);
    if let Some(switch) = flags.automatic {
        let on = switch == cli::Switch::On;
        reached.master.automatic(on).await?;
        return match format {
            Format::Json => print::json(&json!({"automatic": on})),
            Format::Plain => Ok(()),
            Format::Table if on => print::line("ok, work is balanced by itself from now on"),
            Format::Table => print::line("ok, work stays where it is"),
        };
    }
    let plan = reached.master.overview().await?.plan;
    let moves =
        plan.map_err(|calm| Failure::from(shardmaster::Error::from(Refusal::Calm(calm))))?;
    for (shard, to) in &moves {
        match format {
            Format::Json => print::json(&json!({"shard": shard.0, "to": to.0}))?,
            _ => print::line(format!("{shard} to {to}"))?,
        }
    }
    if flags.dry_run {
        return Ok(());
    }
    reached.change((Change::Rebalance, false), format, "they are moved").await
}

#[cfg(test)]
mod tests {
    use shardkv::ShardId;

    use super::ranges;

    #[test]
    fn neighbours_are_said_together() {
        let said = |shards: &[u16]| ranges(shards.iter().map(|shard| ShardId(*shard)));
        assert_eq!(said(&[0, 1, 2, 5, 7, 8]), "0-2,5,7-8");
        assert_eq!(said(&[]), "");
    }
}
