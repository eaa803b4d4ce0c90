//! The replicated service in the simulator, under random faults.

use std::time::Duration;

use group_simulation::GroupParams;
use layer_simulations::{
    locks::Params, random_runs, sim_cluster::StoreParams, workload::WorkloadParams,
};
use protocol::Rng;
use simulator::FaultPlan;

#[test]
fn locks_stay_exclusive_and_clients_finish_despite_faults() {
    let runs = simulator::seeds(26, |seed| {
        let workload = WorkloadParams::random(&mut Rng::new(seed), 6, 4);
        let slow_call_rate = if seed % 4 == 3 { 20 } else { 0 };
        let group = GroupParams {
            snapshot_bytes: 2000,
            trailing_slots: 0,
            slow_call_rate,
            ..GroupParams::new(3)
        };
        let params = Params { group, workload, lease: Duration::from_millis(400) };
        let plan = FaultPlan::random(seed, &params.nodes(), Duration::from_secs(3));
        random_runs::run(&params, plan).0
    });
    for label in ["waited for a lock", "deadlock broken", "lease expired", "log truncated"] {
        let is_reached = simulator::has_few_seeds() || runs.iter().any(|run| run.count(label) > 0);
        simulator::assert_choice(is_reached, &format!("some random run reaches \"{label}\""));
    }
}
