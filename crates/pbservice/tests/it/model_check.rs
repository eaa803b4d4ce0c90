//! What can happen at all: searches over every order of events in small worlds, on the shipped
//! cores behind the shipped desks.
//!
//! `sim_cluster` is such a world, `actors` who lives in it, `history` what its clients saw; `canonical` and
//! `reduction` say which two worlds count as one, `setup` tells about them, `model` hands them to the
//! checker, and `random_walk` chooses where it walks at random.

mod actors;
mod canonical;
mod history;
mod model;
mod random_walk;
mod reduction;
mod scenarios;
mod setup;
mod sim_cluster;
