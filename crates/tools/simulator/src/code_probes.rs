//! Code probes: labeled counters with which a test verifies that its runs reached rare states.

use std::collections::BTreeMap;

/// How often a run has reached each of some states, by their labels.
#[derive(Clone, Debug, Default)]
pub struct CodeProbes(BTreeMap<&'static str, u64>);

impl CodeProbes {
    /// Counts the state `label` once.
    pub fn hit(&mut self, label: &'static str) {
        self.add(label, 1);
    }

    /// Counts the state `label` several times.
    pub fn add(&mut self, label: &'static str, times: u64) {
        *self.0.entry(label).or_default() += times;
    }

    /// Returns the count of `label`, which is 0 if the run has never reached that state.
    pub fn count(&self, label: &str) -> u64 {
        self.0.get(label).copied().unwrap_or_default()
    }
}
