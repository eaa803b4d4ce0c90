//! Tests of the registry, the planner and the nodes.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod health;
mod model;
mod simulation;
mod storage;

// The parts that are free of I/O
mod backup;
mod founding;
mod golden;
mod placement;
mod planner;
mod random_plans;
mod registry;

// Real nodes in virtual time
mod clients;
mod clocks;
mod images;
mod names;
mod nodes;
mod one_cluster;
mod outages;
mod partitions;
mod recovery;
mod releases;
mod restores;
mod room;
mod search;
mod silent_leader;
mod space;
mod stopping;
mod stuck_transactions;
mod upgrades;

// A node on a real disk and port
mod embedded;

// The example
#[path = "../../examples/discovery.rs"]
mod discovery;

#[test]
fn discovery_example_runs() {
    discovery::main().unwrap();
}
