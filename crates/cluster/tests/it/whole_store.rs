//! The whole store in virtual time. It grows to 3, 6 and 9 nodes and shrinks to 3 under a bank
//! workload, while machines lose their power, their network and their disks.
//!
//! The seed decides the faults. The nodes draw their own random numbers, so a replay is only similar.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use cluster::{Bytes, Client, Config, Node};
use protocol::Rng;
use tokio::{task::JoinHandle, time::sleep};

use crate::simulation::{Simulation, TIMEOUT, addr};

const ACCOUNTS: u64 = 12;
const TELLERS: u64 = 3;
/// The longest pause between two transfers of one teller.
const MAX_PAUSE: Duration = Duration::from_millis(100);
const ANY_BALANCE: (i64, i64) = (i64::MIN, i64::MAX);

fn number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |bytes| str::from_utf8(&bytes).unwrap().parse().unwrap())
}

/// Transfers money, and counts its transfers in the same transactions. All balances start at 0.
async fn run_teller(client: Client, teller: u64, mut rng: Rng, is_over: Arc<AtomicBool>) {
    let counter = &format!("teller {teller}");
    let (mut acknowledged, mut unknown) = (0, 0);
    while !is_over.load(Relaxed) {
        let [from, to] = &[(); 2].map(|()| rng.below(ACCOUNTS).to_string());
        let transfer = |txn: cluster::Txn| async move {
            let balance = number(txn.get(from.clone()).await?);
            txn.put(from.clone(), (balance - 7).to_string());
            txn.add(to.clone(), 7, ANY_BALANCE);
            txn.add(counter.clone(), 1, ANY_BALANCE);
            Ok(())
        };
        match client.transaction(transfer).await {
            Ok(()) => acknowledged += 1,
            Err(error) => unknown += i64::from(error.is_outcome_unknown()),
        }
        if let Ok(balances) = client.get_many((0..ACCOUNTS).map(|key| key.to_string())).await {
            assert_eq!(balances.into_iter().map(number).sum::<i64>(), 0, "the total has changed");
        }
        sleep(rng.between(Duration::ZERO, MAX_PAUSE)).await;
    }
    let counted = number(client.with_timeout(TIMEOUT).get(counter.clone()).await.unwrap());
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&counted),
        "{counted} of {acknowledged}"
    );
    assert!(acknowledged > 200, "only {acknowledged} transfers");
}

impl Simulation {
    fn random_machine(&mut self) -> u16 {
        let index = self.rng.below(self.nodes.len() as u64) as usize;
        *self.nodes.keys().nth(index).unwrap()
    }

    /// Cuts the power or the network of one machine, for less than `--down-after`.
    async fn disturb(&mut self) {
        sleep(self.rng.between(Duration::ZERO, Duration::from_millis(200))).await;
        let (machine, time) =
            (self.random_machine(), self.rng.between(Duration::ZERO, Duration::from_secs(3)));
        if self.rng.chance(500) {
            self.kill(machine).await;
            sleep(time).await;
            self.start(machine).await;
        } else {
            self.faults.isolate(&format!("db{machine}"));
            sleep(time).await;
            self.faults.clear();
        }
    }

    /// Loses the disk of one machine, and disturbs the repair.
    async fn lose_disk(&mut self, nodes: usize, sets: usize) {
        let machine = self.random_machine();
        self.wipe(machine).await;
        self.disturb().await;
        self.wait_for_layout(nodes, sets).await;
    }
}

async fn grow_and_shrink(seed: u64) {
    let mut simulation = Simulation::new(seed).await;
    let alone = Config { join: Vec::new(), is_single_node: true, ..simulation.config(1) };
    simulation.nodes.insert(1, Node::start(alone).await.unwrap());
    let (client, is_over) = (simulation.client().await, Arc::<AtomicBool>::default());
    let teller =
        |id| tokio::spawn(run_teller(client.clone(), id, simulation.rng.fork(id), is_over.clone()));
    let tellers: Vec<JoinHandle<()>> = (0..TELLERS).map(teller).collect();
    sleep(Duration::from_secs(1)).await;

    simulation.nodes.remove(&1).unwrap().shutdown().await.unwrap();
    for sets in 1..=3 {
        for machine in 3 * sets - 2..=3 * sets {
            simulation.start(machine).await;
        }
        simulation.disturb().await;
        simulation.wait_for_layout((3 * sets).into(), sets.into()).await;
        simulation.lose_disk((3 * sets).into(), sets.into()).await;
    }

    // Every machine may go, so the nodes must know more than the first three.
    simulation.join = (1..=9).map(addr).collect();
    let dead = simulation.random_machine();
    simulation.kill(dead).await;
    simulation.start(10).await;
    simulation.wait_for_layout(9, 3).await;
    for nodes in (3..9).rev() {
        let machine = simulation.random_machine();
        simulation.remove(machine).await;
        simulation.wait_for_layout(nodes, nodes / 3).await;
        if nodes.is_multiple_of(3) {
            simulation.lose_disk(nodes, nodes / 3).await;
        }
    }

    is_over.store(true, Relaxed);
    for teller in tellers {
        teller.await.unwrap();
    }
    let balances = client.get_many((0..ACCOUNTS).map(|key| key.to_string())).await.unwrap();
    assert_eq!(balances.into_iter().map(number).sum::<i64>(), 0);
}

#[test]
fn nothing_is_lost_while_the_store_grows_and_shrinks() {
    sim::seeds(3, |seed| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().unwrap().block_on(grow_and_shrink(seed));
    });
}
