//! Simulations of the whole store that follow a script; see `testkit::simulation::scenarios`.

mod basics;
mod closing;
mod faults;
mod outages;
