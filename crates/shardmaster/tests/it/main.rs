//! Tests of the shardmaster.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod balance;
mod client_ids;
mod configurations;
mod fixture;
mod golden;
mod partition;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod rebalance;
mod scripts;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
