//! One world becomes two: for searches over everything that can happen.
//!
//! A search tries every next event on the same state, so it must copy the state. A core that owns
//! [`Responder`]s cannot be `Clone`, since whoever copies the right to answer could answer twice. Here
//! the copies live in different worlds, and only a [`RawNode`] can say that they do.

use crate::{Core, Effects, RawNode, Responder};

/// The proof that the copy will live in another world. Only [`RawNode::fork`] makes one.
pub struct ForkToken(());

/// A core that a search can copy.
pub trait Fork: Core {
    /// The same core in another world.
    fn fork(&self, token: &ForkToken) -> Self;
}

impl Responder {
    /// The same caller in another world.
    pub fn fork(&self, _token: &ForkToken) -> Self {
        Self(self.0.clone())
    }
}

impl<C: Fork> RawNode<C> {
    /// The same desk in another world. To be called when everything it saved is durable and
    /// everything it said was taken out.
    ///
    /// # Panics
    ///
    /// If it still holds something.
    #[must_use]
    pub fn fork(&self) -> Self {
        assert!(self.is_drained(), "a desk with words or records on it is copied");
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
