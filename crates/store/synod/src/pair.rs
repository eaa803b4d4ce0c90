//! The status of a primary/backup store. [`cluster::health`] judges all others.

use std::time::Duration;

use cluster::{
    health::{Health, HealthLevel, NoReply, Replies, Report, out_of_space},
    inspect::{PROBE_TIMEOUT, RETRY_INTERVAL, ask_node},
};
use futures_util::future::join_all;
use net::limits::FIRST_CALL_TIMEOUT;
use pbservice::ServerRole;
use protocol::DiskHealth;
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
) -> Result<Pair, NoReply> {
    let start = Instant::now();
    loop {
        let view_status = ask_view_service(store, time_limit).await?;
        // The verdict no longer depends on a silent server once a new view has replaced it.
        tokio::select! {
            servers = ask_servers(store, &view_status, time_limit) => {
                return Ok(Pair { view_status, servers });
            }
            () = wait_for_next_view(store, &view_status), if start.elapsed() < time_limit => {}
        }
    }
}

async fn ask_view_service(
    store: &pbservice::Connections,
    time_limit: Duration,
) -> Result<viewservice::Status, NoReply> {
    let start = Instant::now();
    loop {
        let time_left = time_limit.saturating_sub(start.elapsed());
        match ask_node(time_left, || store.view_status()).await {
            Err(error) if store.is_misconfigured() => return Err(error),
            Err(_) if start.elapsed() + RETRY_INTERVAL < time_limit => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

async fn wait_for_next_view(store: &pbservice::Connections, known: &viewservice::Status) {
    loop {
        sleep(PROBE_TIMEOUT).await;
        if store.view_status().await.is_ok_and(|status| status.view.number != known.view.number) {
            return;
        }
    }
}

async fn ask_servers(
    store: &pbservice::Connections,
    view_status: &viewservice::Status,
    time_limit: Duration,
) -> Replies<pbservice::NodeStatus> {
    let calls = view_status.servers.iter().map(|entry| async move {
        store.add_server(&entry.server);
        let node = entry.server.member.node;
        // The verdict does not depend on an idle server, so a dead one must not delay it.
        let is_idle = entry.role == viewservice::ViewRole::Idle;
        let time_limit = if is_idle { time_limit.min(FIRST_CALL_TIMEOUT) } else { time_limit };
        (node, ask_node(time_limit, || store.status(node)).await)
    });
    join_all(calls).await
}

/// Judges a primary/backup store by its view and by the replies of its servers. It is changing while a
/// server that answers has yet to become its backup.
#[must_use]
pub fn pair_report(
    status: &viewservice::Status,
    servers: &Replies<pbservice::NodeStatus>,
) -> Report {
    let health = pair_health(status, servers);
    let answering = servers.iter().filter(|(_, reply)| reply.is_ok()).count();
    let has_backup = status.view.backup.is_some() && status.is_acknowledged;
    Report { is_changing: !has_backup && answering > 1, ..Report::new(health) }
}

fn pair_health(status: &viewservice::Status, servers: &Replies<pbservice::NodeStatus>) -> Health {
    let name = |server: &MemberAddr| format!("node {}", server.member.node.0);
    let reply = |server: &MemberAddr| {
        let (_, reply) = servers.iter().find(|(node, _)| *node == server.member.node)?;
        Some(&reply.as_ref().ok()?.server)
    };
    let is_down = |server: &MemberAddr| {
        servers.iter().any(|(node, reply)| {
            *node == server.member.node && reply.as_ref().is_err_and(|error| error.is_port_closed)
        })
    };
    let defect = |server: &MemberAddr| match reply(server) {
        None if is_down(server) => Some(format!("{} is down", name(server))),
        None => Some(format!("{} is not reached", name(server))),
        Some(reply) => match reply.disk {
            DiskHealth::Hung => Some(format!("the disk of {} hangs", name(server))),
            DiskHealth::Stalled => Some(format!("the disk of {} is too slow", name(server))),
            DiskHealth::Fast | DiskHealth::Slow => None,
        },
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
        return Health::new(
            HealthLevel::NotServing,
            format!("the primary does not serve: {defect}"),
        );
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
