//! The work of the registry's leader: in each round it observes the cluster, and sends the steps that
//! the [planner](crate::planner) returns. A step that fails is planned again in the next round.

use std::time::Duration;

use futures_util::future::join_all;
use paxosrsm::consensus::Role;
use protocol::NodeId;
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

/// How a round has ended.
#[derive(PartialEq)]
enum Round {
    /// The registry could not be read, or has changed during the round.
    CutShort,
    /// A change is in progress.
    Busy,
    Idle,
}

/// Runs rounds whenever this node leads the registry.
pub(super) async fn run(host: &Host) -> ! {
    let mut leading_term = None;
    let mut contacts = Contacts::default();
    loop {
        let book = host.address_book();
        let status = if book.set_of(host.id) == Some(FIRST_SET) {
            host.connections.status(&book, GroupId::Registry, host.id).await
        } else {
            None
        };

        // What this node has seen in an earlier term is outdated.
        let term = match status {
            Some(status) if status.consensus.role == Role::Leader => Some(status.consensus.term),
            _ => None,
        };
        if term != leading_term {
            leading_term = term;
            host.state().overview = None;
            contacts = Contacts::new(host.config.down_after);
        }

        let is_busy = if leading_term.is_some() {
            round(host, &mut contacts).await != Round::Idle
        } else {
            // The founder is about to lead.
            book.version == 1
        };
        sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Observes the cluster once, and sends the planner's steps.
async fn round(host: &Host, contacts: &mut Contacts) -> Round {
    let connections = &host.connections;
    let me = Some(host.id);
    let book = host.address_book();
    let Some(registry) = connections.read(&book, me).await else { return Round::CutShort };

    // The first state of a new cluster is only in its founder's file, and has yet to be logged.
    if registry.version == 0 {
        let found = Change::Found(Box::new(host.registry.borrow().clone()));
        connections.submit(&book, me, &Command { version: 0, change: found }).await;
        return Round::Busy;
    }

    host.adopt(&registry);
    let book = host.address_book();
    let seen = connections.observe(&registry, &book, contacts).await;

    // The registry must not have changed meanwhile. Otherwise the planner could take a group that
    // has drained for one that has yet to join.
    let current = connections.read(&book, me).await;
    if current.is_none_or(|current| current.version != registry.version) {
        return Round::CutShort;
    }

    let view = Overview { down_after: host.config.down_after, ..seen };
    let steps = plan(&view);
    let is_busy = findings(&view).iter().any(|finding| finding.severity == Severity::InProgress);
    let previous = host.state().overview.replace(view.clone());
    log_outages(previous.as_ref(), &view);

    let successes = join_all(steps.iter().map(|step| execute(host, &book, step))).await;
    if is_busy || successes.contains(&true) { Round::Busy } else { Round::Idle }
}

/// Logs each node that has gone down or is back. The leader does so once for all replicas.
fn log_outages(previous: Option<&Overview>, view: &Overview) {
    for (&node, entry) in &view.registry.nodes {
        let was_down = previous.is_some_and(|previous| has_outage(previous, node));
        let is_down = has_outage(view, node);
        if is_down && !was_down {
            tracing::warn!("node {} at {} is {}", node.0, entry.address, view.absence(node));
        } else if was_down && !is_down {
            tracing::info!("node {} is back", node.0);
        }
    }
}

fn has_outage(view: &Overview, node: NodeId) -> bool {
    matches!(view.contact(node), Contact::Down(time) if time >= MAX_SILENCE)
}

/// Sends one step. If it is known to have taken effect, logs it and returns `true`.
async fn execute(host: &Host, book: &Registry, step: &Step) -> bool {
    let connections = &host.connections;
    let has_succeeded = match step.clone() {
        Step::Registry(command) => {
            let result = connections.submit(book, Some(host.id), &command).await;
            matches!(result, Some(Ok(())))
        }
        Step::Members { group, leader, expected, change } => {
            let result =
                connections.group(book, group).change_membership(leader, expected, change).await;
            matches!(result, Ok(Ok(_)))
        }
        Step::Shardmaster { latest, change } => {
            let command = shardmaster::Command::ChangeIf(latest, change);
            let result = connections.shardmaster(book).submit(command).await;
            matches!(result, Ok(shardmaster::Response::Changed(_)))
        }
    };
    if !has_succeeded {
        return false;
    }

    match step {
        // The other groups of the first set take the same steps as group 1.
        Step::Members { group, .. } if !group.gid().is_some() => tracing::debug!("{step}"),
        _ => tracing::info!("{step}"),
    }
    true
}
