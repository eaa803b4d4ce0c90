//! One world becomes two: for searches over everything that can happen.
//!
//! A search tries every next event on the same state, so it must copy the state. A core that owns
//! [`Responder`]s cannot be `Clone`, since whoever copies the right to answer could answer twice. Here
//! the copies live in different worlds, and only a [`RawNode`] can say that they do.

use crate::{Core, Effects, RawNode, Responder};

/// Permission to copy a [`Responder`]. Only [`RawNode::fork`] creates one.
pub struct ForkToken(());

/// A core that a model checker can copy in order to try several inputs on the same state.
///
/// A core that owns [`Responder`]s cannot be `Clone`, because it could then reply twice to one
/// request. Forking is safe because each copy belongs to a separate execution.
pub trait Fork: Core {
    /// Copies the core for a separate execution.
    fn fork(&self, token: &ForkToken) -> Self;
}

impl Responder {
    /// Copies the responder for a separate execution.
    pub fn fork(&self, _token: &ForkToken) -> Self {
        Self(self.0.clone())
    }
}

impl<C: Fork> RawNode<C> {
    /// Copies the node for a separate execution.
    ///
    /// # Panics
    ///
    /// If the node still has records or actions, whether held or released.
    #[must_use]
    pub fn fork(&self) -> Self {
        assert!(self.is_drained(), "cannot fork a node with pending records or actions");
        let mut fx = Effects::new(self.me, self.fx.saved);
        fx.last_call_id = self.fx.last_call_id;
        let barriers = self.barriers.clone();
        Self {
            me: self.me,
            core: self.core.fork(&ForkToken(())),
            fx,
            durable: self.durable,
            barriers,
        }
    }
}
