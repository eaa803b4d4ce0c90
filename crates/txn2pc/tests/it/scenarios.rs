//! Simulations of the whole store that follow a script; see `layer_simulations::scenarios`.

mod basics;
mod closing;
mod faults;
mod outages;
