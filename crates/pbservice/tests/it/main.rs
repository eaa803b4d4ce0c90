//! All tests of the crate.
#![allow(unreachable_pub, reason = "test modules export nothing")]

mod clerk;
mod durability;
mod golden;
mod invalid_messages;
mod model_check;
mod recorder;
mod replica;
mod serving;
mod sessions;
mod shutdown;
mod state;
mod tcp;
mod test_cluster;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
