//! The status of a primary/backup store. [`cluster::health`] judges all others.

use std::time::Duration;

use cluster::{
    health::{Health, HealthLevel, Replies, out_of_space},
    inspect::{RETRY_INTERVAL, ask_node},
};
use futures_util::future::join_all;
use pbservice::ServerRole;
use tokio::time::{Instant, sleep};
use viewservice::{MemberAddr, Outage};

use crate::next_steps;

/// What the view service and its servers have replied.
pub(crate) struct Pair {
    pub(crate) view_status: viewservice::Status,
    /// In the order of [`viewservice::Status::servers`].
    pub(crate) servers: Replies<pbservice::NodeStatus>,
}

/// Inspects a primary/backup store. Fails if its view service does not reply.
pub(crate) async fn inspect(
    store: &pbservice::Connections,
    time_limit: Duration,
) -> Result<Pair, String> {
    let start = Instant::now();
    let view_status = loop {
        let time_left = time_limit.saturating_sub(start.elapsed());
        let is_needed = true;
        match ask_node(time_left, is_needed, || store.view_status()).await {
            Err(error) if store.is_misconfigured() => return Err(error),
            Err(_) if start.elapsed() + RETRY_INTERVAL < time_limit => sleep(RETRY_INTERVAL).await,
            view_status => break view_status?,
        }
    };

    let calls = view_status.servers.iter().map(|entry| async move {
        store.add_server(&entry.server);
        let node = entry.server.member.node;
        let is_needed = entry.role != viewservice::ViewRole::Idle;
        (node, ask_node(time_limit, is_needed, || store.status(node)).await)
    });
    let servers = join_all(calls).await;
    Ok(Pair { view_status, servers })
}

/// Judges a primary/backup store by its view and by the replies of the two servers.
#[must_use]
pub fn pair_health(
    status: &viewservice::Status,
    servers: &Replies<pbservice::NodeStatus>,
) -> Health {
    let name = |server: &MemberAddr| format!("node {}", server.member.node.0);
    let reply = |server: &MemberAddr| {
        let (_, reply) = servers.iter().find(|(node, _)| *node == server.member.node)?;
        Some(&reply.as_ref().ok()?.server)
    };
    let defect = |server: &MemberAddr| match reply(server) {
        None => Some(format!("{} is unreachable", name(server))),
        Some(reply) => reply.is_disk_stalled.then(|| format!("the disk of {} hangs", name(server))),
    };

    let primary = match (&status.outage, &status.view.primary) {
        (Some(outage), _) if *outage != Outage::NoServers => {
            let text = next_steps::make_specific(&outage.to_string());
            return Health::new(HealthLevel::NotServing, text);
        }
        (_, None) => {
            return Health::new(HealthLevel::NotServing, "no server has registered yet".to_owned());
        }
        (_, Some(primary)) => primary,
    };
    if let Some(defect) = defect(primary) {
        return Health::new(HealthLevel::NotServing, format!("the primary has failed: {defect}"));
    }
    // A server with an older view is about to adopt the current one.
    if let Some(reply) = reply(primary).filter(|reply| reply.view.number >= status.view.number)
        && matches!(reply.role, ServerRole::Deposed | ServerRole::Idle | ServerRole::Backup)
    {
        let text = format!("{} does not act as primary: see its log output", name(primary));
        return Health::new(HealthLevel::NotServing, text);
    }

    let mut pair = std::iter::once(primary).chain(&status.view.backup);
    if let Some(full) = pair.find(|server| reply(server).is_some_and(|reply| reply.is_full)) {
        return Health::new(HealthLevel::Alarm, out_of_space(full.member.node));
    }

    let primary = name(primary);
    let reason = match &status.view.backup {
        None => "it has no backup".to_owned(),
        Some(backup) => match defect(backup) {
            Some(defect) => defect,
            None if !status.is_acknowledged => format!("{} is receiving the state", name(backup)),
            None => {
                let backup = name(backup);
                let text = format!("{primary} is primary, {backup} is backup; either can fail");
                return Health::new(HealthLevel::Healthy, text);
            }
        },
    };
    Health::new(HealthLevel::Degraded, format!("{primary} is primary and must not fail: {reason}"))
}
