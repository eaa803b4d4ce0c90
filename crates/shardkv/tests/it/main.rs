//! Tests of the sharded store.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod clerk;
mod end_to_end;
mod fixture;
mod golden;
mod handover;
mod harness;
mod kept_reads;
mod master_calls;
mod migrator;
mod model_check;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod scripts;
mod state_machine;
mod test_cluster;
mod transfer;
mod txn;
mod txn_scheduler;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
