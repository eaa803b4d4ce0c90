//! The operator founds the store with `synod init`, whose request may be lost, or arrive long after.

use std::{assert_matches, time::Duration};

use cluster::{InitError, init};
use tokio::time::{sleep, timeout};
use virtual_hardware::Fault;
use virtual_time::event_log::tell;

use crate::world::{TIMEOUT, World, hosts};

/// The machine from which the operator sends the `init` that is lost.
const LAPTOP: &str = "laptop";

impl World {
    /// Founds the cluster on the machines of `--join`, which are starting with empty volumes.
    pub async fn found(&self) {
        let join = self.options.borrow().join.clone();
        let order = loop {
            match init::Order::prepare(&self.network, &join).await {
                Ok(order) => break order,
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        };
        self.late_init.replace(Some(order));

        if self.chance(400) {
            let machine = self.pick(&self.machines()[..join.len()]);
            tell(&format!("{machine} restarts while an `init` is on its way"));
            machine.crash().await;
            self.start(&machine);
            self.wait_up_to(5000).await;
            self.deliver_late_init().await;
            assert!(self.admin().await.is_none(), "one cluster: a late `init` has founded one");
        }
        if self.chance(500) {
            self.lose_init().await;
        }

        tell("the operator runs `synod init`");
        let result = init::run(&self.network, &join, 4 * TIMEOUT).await;
        assert_matches!(result, Ok(_) | Err(InitError::Exists { .. }), "convergence: no founding");
    }

    /// Runs an `init` whose requests or replies stop passing at a random time.
    async fn lose_init(&self) {
        tell("the operator runs `synod init` on a laptop that loses its network");
        let network = self.add_host(LAPTOP);
        let join = self.options.borrow().join.clone();
        let nodes = hosts(&self.machines());
        let cuts = if self.chance(500) {
            Fault::cuts(&[LAPTOP], &nodes)
        } else {
            Fault::cuts(&nodes, &[LAPTOP])
        };

        let cut = async {
            self.wait_up_to(self.pick(&[20, 4000])).await;
            self.hardware.begin(&cuts);
        };
        let (result, ()) = tokio::join!(biased; init::run(&network, &join, TIMEOUT), cut);
        // What the laptop has sent arrives now.
        self.hardware.end(&cuts);

        if let Err(error) = result
            && !matches!(error, InitError::OutcomeUnknown)
        {
            assert!(self.admin().await.is_none(), "one cluster: `init` has said: {error}");
        }
    }

    /// Delivers the first `init` of the run. One of the processes that it names has ended since.
    pub async fn deliver_late_init(&self) {
        let order = self.late_init.borrow().clone().expect("the operator has looked at the nodes");
        let _ = timeout(TIMEOUT, order.send(&self.network)).await;
    }

    /// Runs `synod init` although the store exists, and some of its nodes are running.
    pub async fn init_by_mistake(&self) {
        tell("the operator runs `synod init` by mistake");
        let join = self.options.borrow().join.clone();
        let result = init::run(&self.network, &join, Duration::from_secs(1)).await;
        assert_matches!(result, Err(_), "one cluster: a second one was founded");
    }
}
