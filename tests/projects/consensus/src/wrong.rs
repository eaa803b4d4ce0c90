//! Designs that the judge must reject. The classic bugs are mutants of the solution instead.

use paxosrsm::{ConsensusEngine, Slot, server::RecoveredRecords};

use crate::solution::{Raft, RaftEngine};

/// The solution, as if none of its records ever reached the disk.
pub struct NeverSyncs(pub RaftEngine);

impl ConsensusEngine for NeverSyncs {
    type Consensus = Raft;

    fn recover(&self, seed: u64, applied: Slot, _: RecoveredRecords<Self>) -> Result<Raft, String> {
        self.0.recover(seed, applied, Vec::new())
    }
}

/// A design that never returns from its first call.
pub struct Spins;

impl ConsensusEngine for Spins {
    type Consensus = Raft;

    fn recover(&self, _: u64, _: Slot, _: RecoveredRecords<Self>) -> Result<Raft, String> {
        loop {
            std::hint::spin_loop();
        }
    }
}
