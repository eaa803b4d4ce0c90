//! Simulations of the whole store that follow a script; see `testkit::simulation::scenarios`.

mod basics;
mod faults;
mod outages;
