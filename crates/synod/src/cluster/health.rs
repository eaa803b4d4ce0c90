//! `synod status` of a sharded store.

use std::time::Duration;

use protocol::NodeId;
use serde_json::json;
use shardkv::Gid;
use shardmaster::{Client, Overview};

use crate::{cli::Format, failure::Failure, print, status};

/// How a node of a group is doing, as far as it says so.
pub(crate) struct Seen {
    pub(crate) gid: Gid,
    pub(crate) node: NodeId,
    pub(crate) status: Result<paxosrsm::front::NodeStatus, String>,
}

/// Asks the shardmaster and every replica of every group how they are, and says what that means: in a
/// sentence first, then in a line a replica.
///
/// # Errors
///
/// If the shardmaster cannot be reached.
pub(crate) async fn report(
    store: &shardkv::Connections,
    limit: Duration,
    format: Format,
) -> Result<(), Failure> {
    let mut master = Client::new(store.master().clone(), 1);
    master.budget = limit;
    let overview = master.overview().await?;
    let mut all = Vec::new();
    for node in store.master().servers() {
        let asked = tokio::time::timeout(limit, store.master().status(*node)).await;
        all.push(Seen { gid: Gid::NONE, node: *node, status: flat(asked) });
    }
    for gid in needed(&overview) {
        let group = store.group(gid, &overview.map);
        for node in overview.map.members(gid).into_iter().flat_map(|members| members.keys()) {
            let asked = tokio::time::timeout(limit, group.status(*node)).await;
            all.push(Seen { gid, node: *node, status: flat(asked) });
        }
    }
    let (sentence, healthy) = sentence(&overview, &all);
    if format == Format::Json {
        for Seen { gid, node, status } in &all {
            let mut line = status::line(*node, status);
            line["group"] = json!(gid.0);
            print::json(&line)?;
        }
        return print::json(&json!({"healthy": healthy, "summary": sentence}));
    }
    let mood = if healthy { print::Mood::Good } else { print::Mood::Bad };
    print::line(print::coloured(&std::io::stdout(), mood, &sentence))?;
    let name = |gid: Gid| if gid.is_some() { gid.0.to_string() } else { "master".to_owned() };
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|seen| {
            let mut row = vec![name(seen.gid)];
            row.extend(status::row(seen.node, &seen.status));
            row
        })
        .collect();
    let heading: Vec<&str> = ["GROUP"].into_iter().chain(status::HEADING).collect();
    print::table(&heading, &rows)
}

/// Every group that must be there: also those that have left, as long as others need them.
fn needed(overview: &Overview) -> Vec<Gid> {
    overview.map.groups.keys().copied().chain(overview.needed()).collect()
}

fn flat(
    asked: Result<Result<paxosrsm::front::NodeStatus, net::CallError>, tokio::time::error::Elapsed>,
) -> Result<paxosrsm::front::NodeStatus, String> {
    match asked {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no answer in time".to_owned()),
    }
}

/// Health in one sentence: how many replicas each group can still lose, and what is on its way.
fn sentence(overview: &Overview, all: &[Seen]) -> (String, bool) {
    let map = &overview.map;
    let of = |gid: Gid| all.iter().filter(move |seen| seen.gid == gid);
    let spare = |gid: Gid| {
        let (count, up) = (of(gid).count(), of(gid).filter(|seen| seen.status.is_ok()).count());
        up as i64 - (count / 2 + 1) as i64
    };
    let everybody: Vec<Gid> = [Gid::NONE].into_iter().chain(needed(overview)).collect();
    let worst = everybody.iter().map(|gid| (spare(*gid), *gid)).min();
    let (worst, gid) = worst.unwrap_or_default();
    let waiting = map.places.iter().filter(|place| !place.gid.is_some()).count();
    let moving = map.places.iter().filter(|place| {
        place.from.is_some()
            && overview.reached.get(&place.gid).is_none_or(|has| *has < place.since)
    });
    let moving = match moving.count() {
        0 => "nothing is moving".to_owned(),
        1 => "1 shard is moving".to_owned(),
        count => format!("{count} shards are moving"),
    };
    let groups = map.groups.len();
    let name = |gid: Gid| match gid.is_some() {
        true => gid.to_string(),
        false => "the shardmaster".to_owned(),
    };
    if worst < 0 {
        return (format!("not serving everything: {} has no majority; {moving}", name(gid)), false);
    }
    let leads = |seen: &Seen| seen.status.as_ref().is_ok_and(status::leads);
    if let Some(gid) = everybody.into_iter().find(|gid| !of(*gid).any(leads)) {
        return (format!("not serving everything: {} has no leader; {moving}", name(gid)), false);
    }
    if waiting > 0 {
        return (format!("not serving everything: {waiting} shards are with nobody"), false);
    }
    (
        format!(
            "healthy: {groups} group{}, each can lose {worst} more replicas; {moving}",
            if groups == 1 { "" } else { "s" }
        ),
        true,
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use protocol::NodeId;
    use shardkv::Gid;
    use shardmaster::{Change, Command, Master, Members, Question, Scheme};

    use super::{Seen, sentence};

    fn seen(gid: Gid, node: u16, role: &str) -> Seen {
        let mut status = paxosrsm::front::NodeStatus::default();
        status.replica.agreement.role = role.to_owned();
        let status = if role.is_empty() { Err("away".to_owned()) } else { Ok(status) };
        Seen { gid, node: NodeId(node), status }
    }

    #[test]
    fn whoever_has_no_leader_or_no_majority_is_named() {
        use paxosrsm::StateMachine;
        let mut master = Master::new(Scheme::Tagged, 4);
        let members: Members = (11..14).map(|node| (NodeId(node), "h:1".to_owned())).collect();
        let join = Change::Join(BTreeMap::from([(Gid(1), members)]));
        master.apply(Command::Change(join));
        let shardmaster::Answer::Overview(overview) = master.query(Question::Overview) else {
            panic!("it was asked for an overview")
        };
        let said = |roles: [&str; 3]| {
            let group = (11..).zip(roles).map(|(node, role)| seen(Gid(1), node, role));
            let all: Vec<Seen> = [seen(Gid::NONE, 1, "alone")].into_iter().chain(group).collect();
            sentence(&overview, &all)
        };
        let (healthy, well) = said(["follower", "leader", "follower"]);
        assert!(well && healthy.contains("each can lose 0 more"), "{healthy}");
        let (leaderless, well) = said(["follower", "follower", "candidate"]);
        assert!(!well && leaderless.contains("group 1 has no leader"), "{leaderless}");
        let (few, well) = said(["leader", "", ""]);
        assert!(!well && few.contains("group 1 has no majority"), "{few}");
    }
}
