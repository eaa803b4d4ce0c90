//! Model checks of the production cores in small clusters: exhaustive searches and random walks.
//!
//! Start with `scenarios`. `model` defines the actions and invariants, `state` executes them,
//! and `history` checks linearizability. `canonical` and `reduction` merge equivalent states.

mod actors;
mod canonical;
mod history;
mod model;
mod reduction;
mod scenarios;
mod state;
