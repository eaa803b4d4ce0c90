//! Passes the events of a replica to the scheduler of the state machine that it runs.

use paxosrsm::{
    Codec,
    scheduler::{Action, Event, Now, Scheduler},
};
use protocol::Time;

use super::{Machine, Raw};
use crate::GroupMachine;

// A replica creates its scheduler without knowing its state machine, so it has those of all layers.
// The shardmaster needs none.
pub(super) type MachineScheduler = Either<shardkv::Group, HigherLayers>;
#[cfg(not(feature = "txn2pc"))]
type HigherLayers = ();
#[cfg(all(feature = "txn2pc", not(feature = "datastore")))]
type HigherLayers = Either<txn2pc::Participant, ()>;
#[cfg(feature = "datastore")]
type HigherLayers = Either<txn2pc::Participant, Either<datastore::Store, ()>>;

/// Uses the scheduler of `M` if the replica runs `M`, and otherwise `S`. The unused one stays idle.
#[derive(Debug)]
pub struct Either<M: GroupMachine, S> {
    own: M::Scheduler,
    other: S,
}

impl<M: GroupMachine, S: Default> Default for Either<M, S> {
    fn default() -> Self {
        Self { own: Default::default(), other: S::default() }
    }
}

impl<M: GroupMachine, S: Scheduler<Machine>> Scheduler<Machine> for Either<M, S> {
    fn step(&mut self, now: Now, machine: &Machine, event: Event<Machine>, out: &mut Vec<Action>) {
        let Some(group) = machine.downcast::<M>() else {
            self.other.step(now, machine, event, out);
            return;
        };

        let event = match event {
            Event::Command(request, command) => Event::Command(request, decode(command)),
            Event::Query(request, query) => Event::Query(request, decode(query)),
            Event::Applied(request, command, response) => {
                Event::Applied(request, decode(command), decode(response))
            }
            Event::Evaluated(request, query, result) => {
                Event::Evaluated(request, decode(query), decode(result))
            }
            Event::Skipped(request) => Event::Skipped(request),
            Event::EntryApplied => Event::EntryApplied,
            Event::StartedLeading => Event::StartedLeading,
            Event::StoppedLeading => Event::StoppedLeading,
            Event::Wake => Event::Wake,
        };
        self.own.step(now, group, event, out);
    }

    fn deadline(&self) -> Option<Time> {
        self.own.deadline().or_else(|| self.other.deadline())
    }
}

fn decode<T: Codec>(Raw(bytes): Raw) -> T {
    T::decode(&bytes).expect("a request or reply of this machine")
}
