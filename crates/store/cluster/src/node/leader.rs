//! The work of the registry's leader: in each round it observes the cluster, and sends the steps that
//! the [planner](crate::planner) returns. A step that fails is planned again in the next round.

use std::{convert::Infallible, time::Duration};

use futures_util::future::join_all;
use paxosrsm::consensus::Role;
use tokio::time::sleep;

use super::host::Host;
use crate::{
    overview::{Contact, Contacts, MAX_SILENCE, Overview},
    planner::{Severity, Step, findings, plan},
    registry::{Change, Command, FIRST_SET, GroupId, Registry},
};

/// The time between two rounds while nothing changes. Each round costs every node some work. But
/// the interval and the timeout of one lost probe must together stay below [`MAX_SILENCE`].
const IDLE_INTERVAL: Duration = Duration::from_millis(400);
/// The time between two rounds during a change, which takes several steps.
const BUSY_INTERVAL: Duration = Duration::from_millis(25);

pub(super) async fn run(host: &Host) -> Infallible {
    let mut term = None;
    let mut contacts = Contacts::default();
    loop {
        let book = host.address_book();
        let status = if book.set_of(host.id) == Some(FIRST_SET) {
            host.connections.status(&book, GroupId::Registry, host.id).await
        } else {
            None
        };
        let leading =
            status.map(|it| it.consensus).filter(|it| it.role == Role::Leader).map(|it| it.term);
        if std::mem::replace(&mut term, leading) != leading {
            (host.state().overview, contacts) = (None, Contacts::new(host.config.down_after));
        }
        let is_busy = match term {
            Some(_) => round(host, &mut contacts).await.unwrap_or(true),
            // The founder is about to lead.
            None => book.version == 1,
        };
        sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Returns whether a change is in progress, or `None` if the round was cut short.
async fn round(host: &Host, contacts: &mut Contacts) -> Option<bool> {
    let connections = &host.connections;
    let me = Some(host.id);
    let book = host.address_book();
    let registry = connections.read(&book, me).await?;
    if registry.version == 0 {
        let found = Change::Found(Box::new(host.registry.borrow().clone()));
        return connections.submit(&book, me, &Command(0, found)).await.map(|_| true);
    }
    host.adopt(&registry);
    let book = host.address_book();
    let seen = connections.observe(&registry, &book, contacts).await;
    // Otherwise the planner could take a group that has drained for one that has yet to join.
    if connections.read(&book, me).await?.version != registry.version {
        return None;
    }
    let view = Overview { down_after: host.config.down_after, ..seen };
    let steps = plan(&view);
    let is_busy = findings(&view).iter().any(|finding| finding.severity == Severity::InProgress);
    let previous = host.state().overview.replace(view.clone());
    log_outages(previous.as_ref(), &view);
    let results = join_all(steps.iter().map(|step| execute(host, &book, step))).await;
    Some(is_busy || results.contains(&Some(())))
}

/// Logs each node that has gone down or is back. The leader does so once for all replicas.
fn log_outages(previous: Option<&Overview>, view: &Overview) {
    for (&node, entry) in &view.registry.nodes {
        let is_down = |view: &Overview| matches!(view.contact(node), Contact::Down(time) if time >= MAX_SILENCE);
        match (previous.is_some_and(is_down), is_down(view)) {
            (false, true) => tracing::warn!("node {} at {} is down", node.0, entry.address),
            (true, false) => tracing::info!("node {} is back", node.0),
            _ => {}
        }
    }
}

async fn execute(host: &Host, book: &Registry, step: &Step) -> Option<()> {
    let connections = &host.connections;
    match step.clone() {
        Step::Registry(command) => connections.submit(book, Some(host.id), &command).await?.ok()?,
        Step::Members { group, leader, expected, change } => {
            connections
                .group(book, group)
                .change_membership(leader, expected, change)
                .await
                .ok()?
                .ok()?;
        }
        Step::Shardmaster(latest, change) => {
            let command = shardmaster::Command::ChangeIf(latest, change);
            let response = connections.shardmaster(book).submit(command).await.ok()?;
            matches!(response, shardmaster::Response::Changed(_)).then_some(())?;
        }
    }
    match step {
        // The other groups of the first set take the same steps as group 1.
        Step::Members { group, .. } if !group.gid().is_some() => tracing::debug!("{step}"),
        _ => tracing::info!("{step}"),
    }
    Some(())
}
