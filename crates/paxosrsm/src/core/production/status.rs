//! The status that a replica reports about itself.

use crate::{consensus::Consensus, core::Replica, message::ReplicaStatus};

impl<C: Consensus> Replica<C> {
    pub(in crate::core) fn status(&self) -> ReplicaStatus {
        let usage = self.application.usage();
        ReplicaStatus {
            me: self.config.me,
            consensus: self.consensus.status(),
            applied: self.applied,
            applied_hash: self.applied_hash,
            differences: self.comparison.differences(),
            snapshot: self.snapshots.durable(),
            entries: self.applied_entries,
            commands: self.applied_commands,
            state_bytes: self.state_bytes(),
            state_memory_bytes: usage.memory_bytes(),
            state_overhead: usage.overhead,
            memory: self.space.memory,
            disk: self.disk,
            is_full: self.space.is_full(),
            leader_changes: self.leader_changes,
            clocks: self.clock.status(self.config.me),
        }
    }
}
