//! All tests of the crate.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod clerk;
mod durability;
mod golden;
mod invalid_messages;
mod model_check;
mod parts;
mod recorder;
mod replica;
mod serving;
mod shutdown;
mod tcp;
mod test_cluster;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
