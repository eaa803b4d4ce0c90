//! The [`Metered`] trait: what a state machine tells a server that has to stay within its limits.

use crate::{
    StateMachine,
    memory::{Space, Usage},
};

/// What a server needs to know of a [`StateMachine`] beyond what it does: its memory, and what its commands cost.
///
/// Every method has a default, so `impl Metered for MyMachine {}` is enough to run a machine. Nothing but the
/// resident memory of the process is then measured, and no command is refused for lack of space.
///
/// A state machine that wraps another one passes every method on, and adds its own share to the
/// [`usage`](Self::usage).
#[diagnostic::on_unimplemented(
    note = "a `StateMachine` needs at least `impl Metered for {Self} {{}}`"
)]
pub trait Metered: StateMachine {
    /// Returns the account of the state's memory. It is called after every log entry, and must be fast.
    fn usage(&self) -> Usage {
        Usage::default()
    }

    /// Returns the space that this command needs. If the group lacks it, the leader refuses the command
    /// before it is logged. The retry of an applied command must need none, because it would be called not
    /// applied. This is called only while space is short, so it may search the state. Default: none.
    fn needed_space(&self, _command: &Self::Command) -> Space {
        Space::None
    }

    /// Returns an estimate of the memory that this command makes the state keep, beyond the command's own
    /// size. The leader admits fewer such commands at a time. It is called for every command. Default: 0.
    fn growth_bytes(&self, _command: &Self::Command) -> usize {
        0
    }

    /// Returns whether other requests wait for this command. It is then admitted even if they have used up
    /// the node's [budget](crate::Builder::budget).
    #[must_use]
    fn is_urgent(_command: &Self::Command) -> bool {
        false
    }

    /// Returns a command that shrinks the data which the machine keeps of its own accord, such as a
    /// cache, if that exceeds `max_bytes`. The leader asks ten times a second, and proposes it.
    ///
    /// Clients cannot delete such data, so it must not use up the space.
    fn shrink_command(&self, max_bytes: u64) -> Option<Self::Command> {
        let _ = max_bytes;
        None
    }

    /// Returns a hash of the state, if that takes about a millisecond at most. Replicas compare it, to find
    /// a difference that no response has shown yet.
    fn checksum(&self) -> Option<u64> {
        None
    }
}
