//! Code probes: labeled counters with which a test verifies that its runs reached rare states.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct CodeProbes(BTreeMap<&'static str, u64>);

impl CodeProbes {
    pub fn hit(&mut self, label: &'static str) {
        self.add(label, 1);
    }

    pub fn add(&mut self, label: &'static str, times: u64) {
        *self.0.entry(label).or_default() += times;
    }

    pub fn count(&self, label: &str) -> u64 {
        self.0.get(label).copied().unwrap_or_default()
    }
}
