//! The operator's request that founds a cluster. [`founding`](crate::founding) has its rules.
//!
//! ```no_run
//! # async fn found(config: cluster::Config) -> Result<(), cluster::InitError> {
//! // Once, after all nodes of `config.join` were started for the first time.
//! let timeout = std::time::Duration::from_secs(30);
//! let id = cluster::init::run(&config.network, &config.join, timeout).await?;
//! # Ok(())
//! # }
//! ```

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use net::{Addr, Identity, Network, deadline_after, limits::FIRST_CALL_TIMEOUT};
use protocol::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    InitError,
    founding::{Answers, Decision, Description, Processes, decide, processes},
    message::{Failure, INIT_SERVICE, Reply, Request, ask_service, describe},
};

/// The time between two rounds of [`run`].
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time limit of an [`Order`]. The founder first listens for the calls of an existing cluster.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// Founds a cluster on the empty nodes in the [`join`](crate::Config::join) of a node at `addrs`, and returns
/// its id. Waits up to `timeout` for all these nodes to answer.
///
/// Call it once, and never as a part of a node's start: nodes that lack their volumes are empty too.
///
/// # Errors
///
/// If one of these nodes does not answer, belongs to a cluster, or is called by one.
pub async fn run(
    network: &Arc<dyn Network>,
    addrs: &[Addr],
    timeout: Duration,
) -> Result<ClusterId, InitError> {
    let deadline = deadline_after(timeout);
    let mut asked = Processes::new();
    let mut is_any_unanswered = false;

    loop {
        let is_last_round = Instant::now() >= deadline;
        let answers = ask_founders(network, addrs).await;
        if let Some(cluster) = answers.as_ref().ok().and_then(|nodes| founded_by(&asked, nodes)) {
            return Ok(cluster);
        }

        let error = match answers.and_then(|answers| Order::for_nodes(&answers)) {
            Ok(_) if is_last_round && !asked.is_empty() => InitError::OutcomeUnknown,
            Ok(order) => {
                asked.insert(order.founder);
                match order.send(network).await {
                    Err(refusal @ InitError::NotReady(_)) if Instant::now() >= deadline => refusal,
                    Err(InitError::NotReady(_)) => {
                        sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                    // The founder may have saved its cluster by the next round.
                    _ => {
                        is_any_unanswered = true;
                        sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                }
            }
            Err(InitError::Unreachable(_) | InitError::NotReady(_)) if !is_last_round => {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => error,
        };

        let may_still_found = is_any_unanswered && !matches!(error, InitError::Exists { .. });
        return Err(if may_still_found { InitError::OutcomeUnknown } else { error });
    }
}

/// The request to found a cluster on certain processes. It has no effect once one of them has ended.
#[derive(Clone, Debug)]
pub struct Order {
    /// The address and the process of the node that founds the cluster.
    address: String,
    founder: u64,
    processes: Processes,
}

impl Order {
    /// Asks the nodes once, as [`run`] does, and returns the order for them.
    ///
    /// # Errors
    ///
    /// As for [`run`].
    pub async fn prepare(network: &Arc<dyn Network>, addrs: &[Addr]) -> Result<Self, InitError> {
        Self::for_nodes(&ask_founders(network, addrs).await?)
    }

    /// Makes the founder's own decision, to tell the operator of a refusal before anything is sent.
    fn for_nodes(answers: &Answers) -> Result<Self, InitError> {
        let nodes = || answers.iter().filter_map(|(addr, node)| Some((addr, node.as_ref().ok()?)));
        for (address, node) in nodes() {
            if let Some((_, registry)) = &node.member {
                return Err(InitError::Exists {
                    address: address.clone(),
                    cluster: registry.cluster,
                });
            }
        }

        let processes = processes(answers);
        let stranger = Description::default();
        let (address, first) =
            nodes().next().map_or((None, &stranger), |(addr, node)| (Some(addr), node));
        match (decide(first, answers, Some(&processes)), address) {
            (Decision::Found(_), Some(address)) => {
                Ok(Self { address: address.clone(), founder: first.instance, processes })
            }
            (Decision::Wait(missing), _) => Err(InitError::NotReady(missing)),
            (Decision::OtherSettings(address), _) => Err(InitError::OtherSettings(address)),
            (decision, _) => unreachable!("{decision:?} for empty nodes"),
        }
    }

    /// Sends the order to the founder, which checks all nodes again.
    ///
    /// # Errors
    ///
    /// [`InitError::NotReady`] if the founder refuses, and [`InitError::OutcomeUnknown`] without its reply.
    pub async fn send(&self, network: &Arc<dyn Network>) -> Result<(), InitError> {
        let request = Request::Init(self.processes.clone());
        let client = Identity::client();
        match ask_service(network, &self.address, INIT_SERVICE, client, request, ORDER_TIMEOUT)
            .await
        {
            Ok(Reply::Noted) => Ok(()),
            Ok(Reply::NotAdmitted(missing)) => Err(InitError::NotReady(missing)),
            _ => Err(InitError::OutcomeUnknown),
        }
    }
}

/// Returns the cluster that one of the `asked` processes has founded. Only a founder has the id 1.
fn founded_by(asked: &Processes, answers: &Answers) -> Option<ClusterId> {
    answers.values().flatten().find_map(|node| match &node.member {
        Some((NodeId(1), registry)) if asked.contains(&node.instance) => Some(registry.cluster),
        _ => None,
    })
}

/// Asks the nodes in the `--join` of the first node of `addrs` that answers. The result is not empty.
async fn ask_founders(network: &Arc<dyn Network>, addrs: &[Addr]) -> Result<Answers, InitError> {
    let given = ask_all(network, addrs.iter().map(Addr::to_string).collect()).await?;
    let Some(contact) = given.values().flatten().next() else {
        let causes = given
            .iter()
            .filter_map(|(addr, answer)| Some(format!("{addr} ({})", answer.as_ref().err()?)));
        return Err(InitError::Unreachable(causes.collect::<Vec<_>>().join(", ")));
    };

    let mut answers = ask_all(network, contact.join.iter().cloned().collect()).await?;
    // A lone node has no `--join`, and a node of a cluster need not be in its own.
    for (addr, answer) in &given {
        if answer.as_ref().is_ok_and(|node| node.member.is_some() || contact.join.is_empty()) {
            answers.insert(addr.clone(), answer.clone());
        }
    }
    Ok(answers)
}

async fn ask_all(network: &Arc<dyn Network>, addrs: Vec<String>) -> Result<Answers, InitError> {
    let replies = join_all(addrs.iter().map(|addr| describe_as_admin(network, addr))).await;
    let mut answers = Answers::new();
    for (address, reply) in addrs.into_iter().zip(replies) {
        if let Err(Failure::Denied(reason)) = reply {
            return Err(InitError::Denied { address, reason });
        }
        answers.insert(address, reply.map_err(|cause| cause.to_string()));
    }
    Ok(answers)
}

/// Asks who is at `addr`. An empty node tells an admin's certificate only through [`INIT_SERVICE`].
async fn describe_as_admin(network: &Arc<dyn Network>, addr: &str) -> Result<Description, Failure> {
    match describe(network, addr, None, FIRST_CALL_TIMEOUT).await {
        Err(Failure::Empty) => {}
        result => return result,
    }

    let request = Request::Describe(None);
    match ask_service(network, addr, INIT_SERVICE, Identity::client(), request, FIRST_CALL_TIMEOUT)
        .await?
    {
        Reply::Description(description) => Ok(description),
        _ => Err(Failure::Empty),
    }
}
