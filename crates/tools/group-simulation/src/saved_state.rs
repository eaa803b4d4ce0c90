//! Compares state machines by their snapshots.

use std::{fmt, marker::PhantomData};

use bytes::Bytes;
use paxosrsm::{StateMachine, state_machine::restore};

/// A snapshot that is compared byte by byte, but printed as the state that it holds.
pub struct SavedState<M> {
    snapshot: Bytes,
    machine: PhantomData<M>,
}

impl<M: StateMachine> SavedState<M> {
    pub fn of(machine: &M) -> Self {
        Self { snapshot: machine.snapshot().into_bytes().into(), machine: PhantomData }
    }
}

impl<M> PartialEq for SavedState<M> {
    fn eq(&self, other: &Self) -> bool {
        self.snapshot == other.snapshot
    }
}

impl<M: StateMachine + fmt::Debug> fmt::Debug for SavedState<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Equal states can have different bytes, for example if they contain a `HashMap`.
        write!(f, "{:?}, snapshot: {:?}", restore::<M>(&self.snapshot), self.snapshot)
    }
}
