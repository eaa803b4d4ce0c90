//! Simulations of the whole store that follow a script; see `layer_suites::simulation::scenarios`.

mod basics;
mod faults;
mod master;
