//! Tests of cross-group transactions.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod anomalies;
mod attempts;
mod direct;
mod end_to_end;
mod model_check;
mod outages;
mod scripts;
mod shared_client;

/// Shared with the tests of `shardkv`.
#[path = "../../../shardkv/tests/it/test_cluster.rs"]
#[allow(dead_code, reason = "the tests of shardkv use the rest")]
mod test_cluster;

#[path = "../../../shardkv/tests/it/harness.rs"]
mod harness;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
