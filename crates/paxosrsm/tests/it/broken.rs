//! Deliberately broken implementations, which the conformance suites must reject.

mod consensus;

pub(crate) mod state_machines;
