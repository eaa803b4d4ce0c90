//! The [`Service`] trait, with the [`Server`] that runs one and the [`Client`] that calls it.

mod client;
mod local;
mod server;

use std::{any::type_name, io};

use net::Role;
use protocol::{NodeId, codec};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    consensus::RequestError,
    state_machine::{Codec, CodecError, LazySnapshot, SnapshotReader, read_all, read_serde},
};
pub use client::{Client, Error};
pub use local::{Local, ReadError, Subscription, SubscriptionError};
pub use server::Server;

/// The maximum number of requests that a client has in flight.
pub(crate) const MAX_REQUESTS: usize = net::limits::MAX_CLIENT_IN_FLIGHT;
/// The first byte of the default snapshot.
const FORMAT_VERSION: u8 = 1;

/// A state that a group of servers replicates. Implement [`apply`](Self::apply) and
/// [`query`](Self::query); the other methods are for special needs.
///
/// Keep channels and other handles out of the state: a `serde(skip)` field is lost whenever the replica
/// reads a snapshot. To follow the commands, use [`Local::subscribe`].
///
/// Each of the four types is a serde type, or has a [`Codec`] of its own.
pub trait Service: Clone + Serialize + DeserializeOwned + Send + 'static {
    /// A request that may change the state. Commands go through the log.
    type Command: Codec;
    /// The result of a command.
    type Response: Codec + Clone + Send;
    /// A request that only reads the state. Queries are not logged.
    type Query: Codec;
    /// The result of a query.
    type QueryResult: Codec;

    /// The name of the service, at most 64 bytes. A server refuses the clients of another name.
    const NAME: &'static str = "service";

    /// Applies a committed command. Every replica does so, and may do so again after a restart.
    ///
    /// The new state and the response must depend only on the old state and the command: no clock,
    /// randomness, I/O or order of a `HashMap`. Return a failure as a response, because a panic aborts
    /// the process of every replica.
    fn apply(&mut self, command: Self::Command) -> Self::Response;

    /// Evaluates a query: at the leader for a [`Client`], and at the program's own replica for a [`Local`].
    ///
    /// A client repeats an unanswered query at each new leader. So a query that panics aborts one leader
    /// after the other, and a query that outlasts the election timeout deposes one after the other.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// Checks a command before it is sent, and again before it is logged. Like `apply`, it must not panic.
    ///
    /// `sender` is `None` unless the client was given [the identity of a
    /// node](crate::client::Connections::with_identity).
    ///
    /// # Errors
    ///
    /// [`RequestError::TooLarge`] or [`RequestError::Malformed`], to refuse the command.
    fn validate_command(
        sender: Option<NodeId>,
        command: &Self::Command,
    ) -> Result<(), RequestError> {
        let _ = (sender, command);
        Ok(())
    }

    /// Checks a query, as [`validate_command`](Self::validate_command) checks a command.
    fn validate_query(_query: &Self::Query) -> Result<(), RequestError> {
        Ok(())
    }

    /// Returns the role that the sender of a command needs over TLS. Default: that of a client.
    fn role_for(_command: &Self::Command) -> Role {
        Role::Client
    }

    /// Returns whether a command does no harm if it is applied again, even after later commands. Such
    /// a command needs no session. Default: false.
    fn is_idempotent(_command: &Self::Command) -> bool {
        false
    }

    /// Returns whether any replica may answer a query from its own state. Such a query needs no
    /// leader, and is not linearizable. Default: false.
    ///
    /// A [`Client`] sends the query to the server that it uses anyway, which is usually the leader. To
    /// ask the replica in your own process, use [`Local::query_stale`], which takes any query.
    fn allows_stale_read(_query: &Self::Query) -> bool {
        false
    }

    /// Returns whether a command is refused when disks or memory are nearly full, or the state has
    /// reached 8 GiB. Default: false, so that a replica stops once its disk is full.
    fn needs_space(&self, _command: &Self::Command) -> bool {
        false
    }

    /// Returns an estimate of the bytes that commands have freed since the last call. They bring the
    /// next snapshot forward, which frees their disk space. Default: 0.
    fn take_freed_bytes(&mut self) -> u64 {
        0
    }

    /// Returns an estimate of the state's memory in bytes, for a [limit](crate::Builder::memory). It is
    /// called often, and must be fast. Default: 0, so that only the resident memory counts.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Captures the state, to be serialized on another thread.
    ///
    /// The default clones the state, and writes it with [format](LazySnapshot::from_serde) 1. It first
    /// decodes the bytes once, so that the log is never truncated for a snapshot that cannot be read.
    /// That takes up to three times the memory of the state.
    ///
    /// The replica waits for the clone. Keep a large state in collections whose clones share their
    /// contents, such as those of `imbl`, and return `LazySnapshot::from_serde(1, self.clone())`.
    /// Nothing decodes such a snapshot before it is needed, so test it with `conformance::service`.
    fn snapshot(&self) -> LazySnapshot {
        let state = self.clone();
        LazySnapshot::new(move |output| {
            let unreadable = || io::Error::other(CodecError(type_name::<Self>()));
            let bytes =
                codec::encode(&(FORMAT_VERSION, state), u64::MAX).map_err(|_| unreadable())?;
            if read_all(&bytes, Self::read_snapshot).is_none() {
                return Err(unreadable());
            }
            output.write_all(&bytes)
        })
    }

    /// Reads what [`snapshot`](Self::snapshot) wrote. Returns `None` if the input is invalid.
    ///
    /// To change the type of the state, write a new format, and convert the old one here. Until all nodes
    /// have the new program, they report different states, and an old node stops if it needs a new snapshot.
    ///
    /// ```
    /// use paxosrsm::state_machine::{LazySnapshot, SnapshotReader, read};
    ///
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Queue {
    ///     jobs: Vec<String>,
    ///     failed: Vec<String>, // This field is new.
    /// }
    ///
    /// impl paxosrsm::Service for Queue {
    /// #   type Command = (); type Response = (); type Query = (); type QueryResult = ();
    /// #   fn apply(&mut self, (): ()) {}
    /// #   fn query(&self, (): ()) {}
    ///     // ...
    ///     fn snapshot(&self) -> LazySnapshot {
    ///         LazySnapshot::from_serde(2, self.clone())
    ///     }
    ///
    ///     fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
    ///         match read::<u8>(input)? {
    ///             1 => Some(Self { jobs: read(input)?, failed: Vec::new() }),
    ///             2 => read(input),
    ///             _ => None,
    ///         }
    ///     }
    /// }
    /// ```
    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(FORMAT_VERSION, input)
    }
}
