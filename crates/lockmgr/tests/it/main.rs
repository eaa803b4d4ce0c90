//! The tests of the lock table and the lock service.

mod commands;
mod golden;
mod leases;
mod limits;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod random;
mod reference_model;
mod scripts;
mod service;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
