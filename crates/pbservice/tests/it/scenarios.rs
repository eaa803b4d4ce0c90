//! Simulations of the whole store that follow a script; see `layer_simulations::scenarios`.

mod basics;
mod faults;
