//! Integration tests of `paxos`.
#![allow(unreachable_pub, reason = "a test binary exports nothing")]

mod golden;
mod model_check;
mod random_runs;
mod replica;
mod scenarios;
mod scripts;
#[cfg(feature = "net")]
mod server;
mod sim_cluster;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}

#[cfg(feature = "net")]
#[path = "../../examples/quickstart_node.rs"]
mod quickstart_node;

#[cfg(feature = "net")]
#[test]
fn quickstart_node_runs() {
    quickstart_node::main().expect("the example succeeds");
}

// Each test must fail with its mutant (a deliberate bug) enabled. The workspace's simulations catch
// this crate's other mutants, but would need hundreds of seeds for these two.
sim::mutants! {
    "replica::rules::p2c_leader_proposes_value_of_highest_vote" => [adopts_first_reported],
    "replica::rules::votes_at_different_ballots_do_not_add_up" => [counts_mixed_ballots],
}
