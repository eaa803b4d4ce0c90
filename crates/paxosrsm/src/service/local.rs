//! What a program can do with the replica in its own process.

use std::{any::type_name, marker::PhantomData, time::Duration};

use net::deadline_after;
use protocol::NodeId;
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        watch,
    },
    time::{sleep, timeout_at},
};

use super::{Service, client::TIMEOUT};
use crate::{
    ConsensusEngine, MultiPaxos,
    consensus::{RequestError, Slot},
    message::{Consistency, LocalResult, Reply, Request},
    server::{
        ReplicaHandle,
        publisher::{Cause, Change, Publications},
    },
    sessions::{Command, Response},
    state_machine::{Codec, CodecError},
};

/// The pause before a read is repeated, such as during an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The replica in this process, from [`Server::local`](crate::Server::local). Clone it for each task.
///
/// It reads the state, and follows the leader and the commands. To write, use a [`Client`](crate::Client).
pub struct Local<S, E: ConsensusEngine = MultiPaxos> {
    me: NodeId,
    handle: ReplicaHandle<E>,
    publications: Publications,
    service: PhantomData<fn() -> S>,
    /// The time limit of a read. Default: 5 seconds.
    pub timeout: Duration,
}

/// The reason why a [`Local`] replica has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The node is no member yet, so its state is not the group's.
    #[error(
        "this node has not joined its group yet: wait until all founders are up, or let the group add it"
    )]
    NotJoined,
    /// There was no result within [`Local::timeout`], and the replica is in contact with no leader.
    #[error("this node reaches no leader: check that a majority is up and connected")]
    NoLeader,
    /// There was no result within [`Local::timeout`].
    #[error(
        "the read has timed out, because this node is behind, overloaded or cut off: try again"
    )]
    TimedOut,
    /// The server has stopped. A restarted server has a new `Local`.
    #[error("this server has stopped")]
    Stopped,
    /// [`Service::validate_query`] has refused the query.
    #[error(transparent)]
    Invalid(RequestError),
    /// The query or its result has a type that cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl<S: Service, E: ConsensusEngine> Local<S, E> {
    pub(super) fn new(me: NodeId, handle: ReplicaHandle<E>, publications: Publications) -> Self {
        Self { me, handle, publications, service: PhantomData, timeout: TIMEOUT }
    }

    /// Runs a linearizable query on this replica, which may be the leader, a follower or a learner. The
    /// query sees every command that was acknowledged before this call, to any client.
    ///
    /// The replica asks the leader how far it must apply, and waits until it has (Raft thesis, section 6.4).
    /// Concurrent reads share that round trip. Neither query nor result crosses the network.
    ///
    /// # Errors
    ///
    /// If the node has not joined, reached a leader and caught up within the [`timeout`](Self::timeout).
    pub async fn query(&self, query: S::Query) -> Result<S::QueryResult, ReadError> {
        let (result, _) = self.read(query, Consistency::Linearizable).await?;
        Ok(result)
    }

    /// Runs a query on this replica's present state, without the network, and so also without a majority.
    ///
    /// The state has only committed commands, but **can be arbitrarily old**: it may even lack a command
    /// that this process has just submitted. After a restart it **can go back** behind an earlier read.
    ///
    /// # Errors
    ///
    /// [`NotJoined`](ReadError::NotJoined), at once, until the group is founded or has added this node.
    pub async fn query_stale(&self, query: S::Query) -> Result<S::QueryResult, ReadError> {
        let (result, _) = self.read(query, Consistency::Stale).await?;
        Ok(result)
    }

    /// Runs `query` as [`query_stale`](Self::query_stale) does, and follows the commands from there. Each
    /// command is either in the state that the query has seen, or in the subscription, and never in both.
    ///
    /// # Errors
    ///
    /// As `query_stale`.
    pub async fn subscribe(
        &self,
        query: S::Query,
    ) -> Result<(S::QueryResult, Subscription<S>), ReadError> {
        let changes = self.publications.subscribe().ok_or(ReadError::Stopped)?;
        self.handle.send(Request::Subscribe).await;
        let (result, start) = self.read(query, Consistency::Stale).await?;
        Ok((result, Subscription { changes: Ok(changes), start, service: PhantomData }))
    }

    /// Returns the leader with which this replica is in contact, in a channel that tells of changes. Once the
    /// server has stopped, the channel holds `None` and is closed.
    #[must_use]
    pub fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        let mut leader = self.publications.leader.clone();
        leader.mark_unchanged();
        leader
    }

    /// Starts `task` each time that this node becomes the leader, and drops the task when the node stops
    /// leading. Returns once the server has stopped.
    ///
    /// **This is no lock.** A leader that is cut off notices only after a second or two, and a paused one
    /// even later, so two nodes can run the task at once. If work must happen once, let a command decide.
    pub async fn while_leader<F: Future<Output = ()>>(&self, mut task: impl FnMut() -> F) {
        let mut leader = self.leader();
        while leader.wait_for(|leader| *leader == Some(self.me)).await.is_ok() {
            tokio::select! {
                biased;
                _ = leader.changed() => {}
                () = task() => {
                    // A task that has finished starts again only after a change of the leader.
                    let _ = leader.changed().await;
                }
            }
        }
    }

    /// Returns the result, and the index of the first entry that the query has not seen.
    async fn read(
        &self,
        query: S::Query,
        consistency: Consistency,
    ) -> Result<(S::QueryResult, Slot), ReadError> {
        S::validate_query(&query).map_err(ReadError::Invalid)?;
        let query = query.to_bytes();
        let is_stale = consistency == Consistency::Stale;

        // The read is repeated until it has a result. `has_joined` keeps what the latest refusal has
        // said, to explain a timeout.
        let mut has_joined = true;
        let attempts = async {
            loop {
                let reply =
                    self.handle.request(None, Request::LocalRead(query.clone(), consistency));
                match reply.await.map_err(|_| ReadError::Stopped)? {
                    Reply::LocalResult(result) => return Ok(result),
                    Reply::Error(RequestError::Malformed) => {
                        return Err(CodecError(type_name::<S::Query>()).into());
                    }
                    other => has_joined = !matches!(other, Reply::Error(RequestError::Refused(_))),
                }
                if is_stale && !has_joined {
                    return Err(ReadError::NotJoined);
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        let reply = timeout_at(deadline_after(self.timeout), attempts).await;

        let LocalResult { bytes, applied } = match reply {
            Ok(reply) => reply?,
            Err(_) if is_stale || self.leader().borrow().is_some() => {
                return Err(ReadError::TimedOut);
            }
            Err(_) if has_joined => return Err(ReadError::NoLeader),
            Err(_) => return Err(ReadError::NotJoined),
        };
        let result = Codec::decode(&bytes).ok_or(CodecError(type_name::<S::QueryResult>()))?;
        Ok((result, applied))
    }
}

impl<S, E: ConsensusEngine> Clone for Local<S, E> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), publications: self.publications.clone(), ..*self }
    }
}

/// The commands that a replica applies, in order and without gaps; see [`Local::subscribe`].
///
/// The replica never waits for a subscriber. It keeps up to 32 MiB of unread commands and their responses
/// in memory, for all subscribers together. Each is rounded up to a multiple of 8 KiB, so there is room for
/// 4,096 small ones.
pub struct Subscription<S> {
    changes: Result<broadcast::Receiver<Change>, SubscriptionError>,
    /// The first entry that the subscriber's query has not seen.
    start: Slot,
    service: PhantomData<fn() -> S>,
}

/// The reason why a [`Subscription`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubscriptionError {
    /// The subscriber has fallen more than 4,096 commands or 32 MiB behind, and has missed some.
    #[error("the subscriber has lagged, and has missed commands: subscribe again")]
    Lagged,
    /// The replica has caught up from a peer's snapshot, so it never applies the commands in between.
    #[error("a snapshot has replaced the state: subscribe again")]
    StateReplaced,
    /// The server has stopped.
    #[error("this server has stopped")]
    Stopped,
    /// A response has a type that cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl<S: Service> Subscription<S> {
    /// Waits for the next call of [`Service::apply`], and returns its command and response. Cancel safe.
    ///
    /// # Errors
    ///
    /// An error ends the subscription, and later calls repeat it. [Subscribe](Local::subscribe) again, to
    /// go on from the present state.
    pub async fn next(&mut self) -> Result<(S::Command, S::Response), SubscriptionError> {
        let next = self.receive().await;
        if let Err(error) = next {
            self.changes = Err(error);
        }
        next
    }

    async fn receive(&mut self) -> Result<(S::Command, S::Response), SubscriptionError> {
        let changes = self.changes.as_mut().map_err(|error| *error)?;
        loop {
            let Change { index, cause } = match changes.recv().await {
                Ok(change) => change,
                Err(RecvError::Lagged(_)) => return Err(SubscriptionError::Lagged),
                Err(RecvError::Closed) => return Err(SubscriptionError::Stopped),
            };
            if index < self.start {
                continue;
            }
            let (command, response) = match cause {
                Cause::Command { command, response } => (command, response),
                Cause::Snapshot => return Err(SubscriptionError::StateReplaced),
                Cause::Padding => continue,
            };

            // Registrations, and commands that their session has refused, never reach the service.
            let response =
                Response::decode(&response).ok_or(CodecError(type_name::<S::Response>()))?;
            if let Response::Done(response) = response
                && let Some(Command::Execute { command, .. } | Command::Idempotent(command)) =
                    Command::decode(&command)
            {
                return Ok((command, response));
            }
        }
    }
}
