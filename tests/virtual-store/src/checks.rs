//! What the store must do beside keeping its history: keep its word, and serve each client again.

use std::{rc::Rc, sync::Arc, time::Duration};

use cluster::{
    Bytes, Client,
    health::{Report, check_stop},
};
use futures_util::future::join_all;
use net::Addr;
use tokio::{
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep},
};
use virtual_time::event_log::tell;

use crate::{
    machine::Machine,
    world::{World, names},
};

/// The number of keys that are written once, and must outlive everything but the loss of their group.
pub const CONSTANT_KEYS: usize = 96;
/// The time in which a client must work again once the store can serve it.
const CLIENT_TIME: Duration = Duration::from_secs(15);
/// The time that the store gets to adapt to a partition.
const SETTLE_TIME: Duration = Duration::from_secs(4);

/// A client on a machine of its own, which works as long as it knows one present address.
pub struct RemoteClient {
    addrs: Vec<Addr>,
    pub client: Client,
    task: JoinHandle<()>,
}

fn constant_keys() -> impl Iterator<Item = Bytes> {
    (0..CONSTANT_KEYS).map(|number| format!("constant {number}").into())
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`CLIENT_TIME`].
pub async fn retry<T, E>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(_) if start.elapsed() < CLIENT_TIME => sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}

impl World {
    /// Starts a client that is given one or two addresses.
    pub async fn remote_client(&self) -> RemoteClient {
        let addrs: Vec<_> = self
            .some_of(self.machines(), 1, 2)
            .iter()
            .map(|machine| machine.addr.clone())
            .collect();
        let list = addrs.iter().map(Addr::as_str).collect::<Vec<_>>().join(",");
        let network = self.add_host(&format!("client{}", self.hardware.names().len()));
        let client = retry(async || Client::connect_over(Arc::clone(&network), &list).await).await;
        let client = client.expect("a healthy store admits a client");

        let workload = Rc::clone(&self.workload);
        let worker = client.clone();
        let task = spawn_local(async move { workload.run(worker).await });
        RemoteClient { addrs, client, task }
    }

    pub async fn write_constant_keys(&self, client: &Client, value_bytes: usize) {
        let value = Bytes::from(vec![7; value_bytes]);
        let client = client.clone().with_timeout(CLIENT_TIME);
        for result in join_all(constant_keys().map(|key| client.put(key, value.clone()))).await {
            result.expect("a healthy store takes writes");
        }
    }

    /// Requires each node to be ready, and each client to work that knows a present address.
    pub async fn check_clients_work(&self, remote: &mut RemoteClient) {
        if !remote.addrs.iter().any(|addr| self.addrs().contains(addr)) {
            remote.task.abort();
            *remote = self.remote_client().await;
        }

        let check = async |name: String, client: Client| {
            if let Err(error) = retry(async || self.workload.try_client(&client).await).await {
                panic!("convergence: the client of {name} does not work: {error}");
            }
        };
        let check_node = async |machine: Rc<Machine>| {
            let start = Instant::now();
            while let [obstacle, ..] = &machine.obstacles().await[..] {
                assert!(
                    start.elapsed() < CLIENT_TIME,
                    "convergence: {machine} is not ready: {obstacle}"
                );
                sleep(Duration::from_millis(200)).await;
            }
            let client = machine.client.borrow().clone().expect("a ready node has a client");
            check(machine.to_string(), client).await;
        };

        join_all(self.machines().into_iter().map(check_node)).await;
        check(format!("a program that knows {:?}", remote.addrs), remote.client.clone()).await;
    }

    /// Requires a healthy store to survive the loss that its `report` claims, and to have lost no key.
    pub async fn check_survives_loss(&self, report: &Report) {
        self.check_survives_loss_of(&self.tolerated_victims(report)).await;
    }

    /// Requires the store to serve all keys after the crash of `victims`, and then starts them again.
    pub async fn check_survives_loss_of(&self, victims: &[Rc<Machine>]) {
        let client = self.operator_client().await;
        let lost_names = names(victims);
        tell(&format!("the store must survive the crash of {lost_names}"));
        join_all(victims.iter().map(|victim| victim.crash())).await;

        let read = async || {
            self.workload.check(&client).await?;
            join_all(constant_keys().map(|key| client.get(key))).await.into_iter().collect()
        };
        let values: Vec<_> = retry(read).await.unwrap_or_else(|error| {
            panic!("truth: the store has claimed to survive it, but fails without {lost_names}: {error}")
        });
        let lost = values.iter().filter(|value| value.is_none()).count();
        assert!(lost == 0 || self.has_lost_keys.get(), "{lost} constant keys are lost");

        self.check_safe_to_stop().await;
        for victim in victims {
            self.start(victim);
        }
    }

    /// Requires each node that is called safe to stop to leave a majority of each of its groups running.
    async fn check_safe_to_stop(&self) {
        let admin = self.admin().await.expect("a node");
        let report = self.status().await;

        for (node, reply) in report.groups.iter().flat_map(|(_, group)| &group.nodes) {
            let Ok(status) = reply else { continue };
            let remains = |other| {
                other != *node && self.machine_of(other).is_some_and(|machine| machine.is_running())
            };
            let consensus = &status.replica.consensus;
            let is_safe =
                consensus.membership.iter().all(|membership| membership.is_quorum(remains));
            assert!(
                is_safe || check_stop(admin.registry(), &report, *node).is_err(),
                "truth: node {} is called safe to stop, but its group needs it",
                node.0
            );
        }
    }

    /// Requires the client of each running node to work.
    pub async fn check_running_nodes_serve(&self) {
        let check = async |machine: Rc<Machine>| {
            let Some(client) = machine.client.borrow().clone() else { return };
            if let Err(error) = retry(async || self.workload.try_client(&client).await).await {
                panic!("names: the client of {machine} does not work: {error}");
            }
        };
        join_all(self.machines().into_iter().map(check)).await;
    }

    pub async fn operator_client(&self) -> Client {
        let list = self.addrs().iter().map(Addr::to_string).collect::<Vec<_>>().join(",");
        Client::connect_over(Arc::clone(&self.network), &list).await.expect("a node answers")
    }

    /// Requires each node that stays ready to serve the keys of each working group that it reaches, while
    /// `machine` is cut off from `others`. The keys are the accounts, which transactions lock.
    pub async fn check_ready_nodes_serve(&self, machine: &Rc<Machine>, others: &[Rc<Machine>]) {
        let is_other = |node: &Rc<Machine>| others.iter().any(|other| Rc::ptr_eq(other, node));
        let is_cut = |a: &Rc<Machine>, b: &Rc<Machine>| {
            (Rc::ptr_eq(a, machine) && is_other(b)) || (Rc::ptr_eq(b, machine) && is_other(a))
        };

        sleep(SETTLE_TIME).await;
        let map = &self.shardmaster().await.map(None).await.expect("the first set has a majority");
        let check = async |node: Rc<Machine>| {
            let Some(client) = node.client.borrow().clone() else { return };
            let is_reached = |key: &Bytes| {
                let group = self.machines_of(Some(map.owner(map.shard_of(key))));
                !group.iter().any(|member| is_cut(&node, member))
            };
            if !node.obstacles().await.is_empty() {
                return;
            }

            let keys = self.workload.accounts().into_iter().filter(is_reached);
            let reads =
                join_all(keys.map(async |key| retry(async || client.get(key.clone()).await).await));
            if let Some(error) = reads.await.into_iter().find_map(Result::err) {
                let is_ready = node.obstacles().await.is_empty();
                assert!(
                    !is_ready,
                    "truth: {node} is ready, but does not serve a group that it reaches: {error}"
                );
            }
        };
        join_all(self.machines().into_iter().map(check)).await;
    }
}
