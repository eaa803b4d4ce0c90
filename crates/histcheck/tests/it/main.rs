//! Histories of an honest store are legal, broken ones are not, and the checker knows both.

mod appends;
mod brute;
mod defects;
mod differential;
mod format;
mod links;
mod serializable;
mod speed;
mod store;
mod timeline;
mod tree;
mod verdicts;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn the_tour_runs() {
    tour::main().unwrap();
}
