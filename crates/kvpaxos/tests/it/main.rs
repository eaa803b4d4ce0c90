//! The store by itself, and groups of three replicas with their clients.

mod failures;
mod forms;
mod group;
mod many;
mod memory;
mod multi_key;
mod stopping;
mod store;
mod suites;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main().unwrap();
}

fn b(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}
