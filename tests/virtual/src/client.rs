//! Simulated hosts that run the real client.

use std::{
    cell::{Cell, RefCell},
    error::Error,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use histcheck::{Completion, Invocation};
use kvpaxos::{Client, Connections};
use protocol::Rng;
use testkit::simulation::history::{History, OperationMix, assert_appended_once};
use tokio::time::sleep;

use crate::{
    event_log::{now, record},
    fault_plan::FAULTS_END,
    kv_client::perform,
    network::VirtualNetwork,
    server::{addrs, nodes},
};

pub const HOSTS: u64 = 2;
const CLIENTS_PER_HOST: u64 = 3;
const MIX: OperationMix = OperationMix { keys: 12, read_rate: 350, ..OperationMix::DEFAULT };
/// How many operations of each client must be acknowledged after the faults have ended.
const FINAL_OPERATIONS: u64 = 10;
/// How long an operation is retried.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two operations or polls.
const MAX_PAUSE: Duration = Duration::from_millis(20);

pub fn host_name(number: u64) -> String {
    format!("c{number}")
}

/// The state shared by the clients of all hosts.
#[derive(Default)]
pub struct Clients {
    pub history: RefCell<History>,
    /// How many servers had a snapshot at the end.
    pub snapshots: Cell<u64>,
    finished_hosts: Cell<u64>,
}

impl Clients {
    /// Runs the clients of one host. The host that finishes last checks the final state.
    pub async fn run_host(self: Rc<Self>, number: u64, mut rng: Rng) -> Result<(), Box<dyn Error>> {
        let network = Arc::new(VirtualNetwork(host_name(number)));
        let connections = Connections::new(network, addrs(), rng.next_u64());
        join_all((0..CLIENTS_PER_HOST).map(|n| self.run_client(&connections, rng.fork(n)))).await;
        self.finished_hosts.update(|count| count + 1);
        if self.finished_hosts.get() == HOSTS {
            self.read_all_keys(&connections, rng).await;
            self.compare_servers(&connections).await;
        }
        Ok(())
    }

    fn add_client(&self, connections: &Connections, rng: &mut Rng) -> (usize, Client) {
        let mut client = Client::new(connections.clone(), rng.next_u64());
        client.timeout = TIMEOUT;
        (self.history.borrow_mut().add_client(), client)
    }

    async fn run_client(&self, connections: &Connections, mut rng: Rng) {
        let (id, mut client) = self.add_client(connections, &mut rng);
        let mut remaining = FINAL_OPERATIONS;
        while remaining > 0 {
            let action = self.history.borrow().random_action(id, &MIX, &mut rng);
            let is_acknowledged = self.execute(id, &mut client, action).await;
            if is_acknowledged && now() >= FAULTS_END {
                remaining -= 1;
            }
            sleep(rng.between(Duration::ZERO, MAX_PAUSE)).await;
        }
    }

    /// Performs and records an operation, and returns whether it was acknowledged.
    async fn execute(&self, id: usize, client: &mut Client, action: Invocation) -> bool {
        record(now(), format_args!("client {id} begins {action:?}"), &[]);
        self.history.borrow_mut().begin(id, now().as_nanos() as u64, action.clone());
        let result = perform(client, action).await;
        record(now(), format_args!("client {id} ends with {result:?}"), &[]);
        let is_acknowledged = matches!(result.0, Completion::Ok(_));
        self.history.borrow_mut().end(id, now().as_nanos() as u64, result);
        is_acknowledged
    }

    async fn read_all_keys(&self, connections: &Connections, mut rng: Rng) {
        let (id, mut client) = self.add_client(connections, &mut rng);
        for key in 0..MIX.keys {
            let get = Invocation::Get { key: OperationMix::key(key) };
            // Retry until the get is acknowledged.
            while !self.execute(id, &mut client, get.clone()).await {}
        }
        let history = self.history.borrow();
        let values = &history.clients[id].last_values;
        assert_appended_once(&history.completed, &|key| values[key].clone().map(Into::into));
    }

    /// Waits until all servers have applied the same commands, and compares their states.
    async fn compare_servers(&self, connections: &Connections) {
        loop {
            let mut digests = Vec::new();
            for node in nodes() {
                digests.extend(connections.digest(node).await.ok());
            }
            if digests.len() == nodes().count()
                && digests.iter().all(|digest| digest.applied == digests[0].applied)
            {
                assert!(
                    digests.iter().all(|digest| *digest == digests[0]),
                    "servers differ: {digests:?}"
                );
                break;
            }
            sleep(MAX_PAUSE).await;
        }
        for node in nodes() {
            if connections.status(node).await.is_ok_and(|status| status.replica.snapshot.0 > 0) {
                self.snapshots.update(|count| count + 1);
            }
        }
    }
}
