//! Runs async code in virtual time, so that the simulation has the clients and tasks that ship.
//!
//! Each client is a [`Process`] with its own futures, which a crash drops. The futures cannot borrow the
//! store. They put closures into one queue instead, and so do their wakers. The store runs that queue
//! until it is empty after each event, so the order of all steps follows from the seed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, join_all},
};
use net::Retries;
use paxosrsm::{
    ClusterVersion, Codec,
    clerk::{Attempt, AttemptResult},
    message::ClientRequest,
    sessions,
};
use protocol::{Gid, NodeId, Time};
use shardkv::{
    Connections, Error,
    layer::{Environment, ReplicaAddr},
};
use shardmaster::{Command, GroupMembers, Query, QueryResult, Response};
use tokio::sync::oneshot;

use super::{
    Callback, Io, ShardedStore,
    network::{command, query},
    node::{gid_of, idempotent},
};

/// Even the shortest sleep takes this long, so that a loop of sleeps lets time advance.
const MIN_SLEEP: Duration = Duration::from_micros(1);

/// Something that the process of `client` wants done.
struct Job {
    client: usize,
    run: Box<JobFn>,
}

type JobFn = dyn FnOnce(&mut ShardedStore, &mut Io) + Send;

/// The queue and the clock of all processes.
pub(super) struct Executor {
    sender: mpsc::Sender<Job>,
    jobs: mpsc::Receiver<Job>,
    now: Arc<AtomicU64>,
}

impl Executor {
    pub(super) fn new() -> Self {
        let (sender, jobs) = mpsc::channel();
        Self { sender, jobs, now: Arc::default() }
    }

    /// Creates the process of `client`. Its wall clock shows `epoch` at the start of the run.
    pub(super) fn process(
        &self,
        client: usize,
        node: Option<NodeId>,
        epoch: Duration,
        version: ClusterVersion,
    ) -> Arc<Process> {
        Arc::new(Process {
            client,
            node,
            epoch,
            version,
            jobs: self.sender.clone(),
            now: Arc::clone(&self.now),
            // Each client counts from its own base, so that no two clients share a nonce.
            last_nonce: Arc::new(AtomicU64::new((client as u64) << 32)),
        })
    }
}

impl ShardedStore {
    /// Returns the time at which the processes ran last.
    pub(super) fn now(&self) -> Time {
        Time(self.executor.now.load(Relaxed))
    }

    /// Runs all processes until each waits for a reply or a timer.
    pub(super) fn run_processes(&mut self, io: &mut Io) {
        self.executor.now.store(io.now.0, Relaxed);
        while let Ok(Job { client, run }) = self.executor.jobs.try_recv() {
            if !self.clients[client].is_dead {
                run(self, io);
            }
        }
    }

    /// Polls the woken futures of `client`, once its node is not paused.
    fn poll_process(&mut self, io: &mut Io, client: usize) {
        let state = &mut self.clients[client];
        let waker = Waker::from(Arc::clone(&state.process));
        if let Some(node) = state.node
            && let Some(pause) = self.hosts.remaining_pause(node, io.now)
        {
            self.schedule(io, pause, |_, _| waker.wake());
            return;
        }

        let mut context = Context::from_waker(&waker);
        while let Poll::Ready(Some(())) = state.futures.poll_next_unpin(&mut context) {}
    }

    /// Shows the probes and the extensions how the attempt of `client` at replica `to` has ended.
    fn observe_result(
        &mut self,
        client: usize,
        to: NodeId,
        request: &ClientRequest,
        result: &AttemptResult,
    ) {
        self.probe_full_session(request, result);
        for extension in self.extensions() {
            extension.on_result(self, client, to, request, result);
        }
        if let AttemptResult::Members(_) = result {
            self.probes.hit("client learned new members");
        }
    }
}

/// The handle through which the futures of one client reach the simulation.
#[derive(Clone)]
pub(super) struct Process {
    pub client: usize,
    /// The node on which the process runs, if any.
    pub node: Option<NodeId>,
    pub version: ClusterVersion,
    epoch: Duration,
    jobs: mpsc::Sender<Job>,
    now: Arc<AtomicU64>,
    last_nonce: Arc<AtomicU64>,
}

impl Process {
    /// Runs `job` at this instant, unless the process has crashed.
    pub(super) fn post(&self, job: impl FnOnce(&mut ShardedStore, &mut Io) + Send + 'static) {
        // The queue is gone while the store drops its futures.
        let _ = self.jobs.send(Job { client: self.client, run: Box::new(job) });
    }

    /// Runs `job` at this instant, and returns its result.
    pub(super) fn with<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut ShardedStore, &mut Io) -> T + Send + 'static,
    ) -> BoxFuture<'static, T> {
        self.wait_for(|store, io, done| {
            let _ = done.send(job(store, io));
        })
    }

    /// Runs `job` at this instant, and waits until a result is put into the sender that `job` gets.
    pub(super) fn wait_for<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut ShardedStore, &mut Io, oneshot::Sender<T>) + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let (done, result) = oneshot::channel();
        self.post(|store, io| job(store, io, done));
        result.map(|result| result.expect("each job of a running process ends")).boxed()
    }

    /// Sends an idempotent request with retries. Without a list of replicas it goes to the present
    /// replicas of the shardmaster, which real connections find by polling.
    pub(super) fn call(
        &self,
        to: Option<Vec<NodeId>>,
        request: ClientRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let from = self.node;
        self.wait_for(move |store, io, done| {
            let to = to.unwrap_or_else(|| store.members(Gid::NONE));
            store.call(io, from, to, request, timeout, |_, _, reply| {
                let _ = done.send(reply.ok_or(Error::OutcomeUnknown));
            });
        })
    }
}

impl Wake for Process {
    fn wake(self: Arc<Self>) {
        let client = self.client;
        self.post(move |store, io| store.poll_process(io, client));
    }
}

impl Environment for Process {
    fn now(&self) -> Time {
        Time(self.now.load(Relaxed))
    }

    fn wall_clock(&self) -> Duration {
        self.epoch + self.now().since(Time::ZERO)
    }

    fn sleep_until(&self, time: Time) -> BoxFuture<'static, ()> {
        self.wait_for(move |store, io, done| {
            let delay = time.since(io.now).max(MIN_SLEEP);
            store.schedule(io, delay, |_, _| {
                let _ = done.send(());
            });
        })
    }

    fn spawn(&self, future: BoxFuture<'static, ()>) {
        let client = self.client;
        self.post(move |store, io| {
            store.clients[client].futures.push(future);
            store.poll_process(io, client);
        });
    }

    fn nonce(&self) -> u64 {
        self.last_nonce.fetch_add(1, Relaxed)
    }

    fn trace(&self, event: &'static str) {
        self.post(move |store, _| store.probes.hit(event));
    }

    fn attempt<'a>(
        &'a self,
        ReplicaAddr { node: to, .. }: ReplicaAddr<'_>,
        request: ClientRequest,
        deadline: Time,
        _: &'a mut Retries,
    ) -> BoxFuture<'a, AttemptResult> {
        let Self { client, node, .. } = *self;
        self.wait_for(move |store, io, done| {
            for extension in store.extensions() {
                extension.on_send(store, client, &request);
            }

            let sent = request.clone();
            let callback: Callback<_> = Box::new(move |store, _, result| {
                store.observe_result(client, to, &sent, &result);
                let _ = done.send(result);
            });
            let attempt = Attempt { to, delay: Duration::ZERO, request };
            let request_id = store.send(io, node, attempt, callback);
            store.clients[client].sent.push(request_id);

            // The caller's deadline ends the attempt if it comes before the usual timeout.
            let time_left = deadline.since(io.now);
            if time_left < store.params.workload.timeout {
                store.complete(io, time_left, request_id, AttemptResult::NoReply);
            }
        })
    }

    fn call_group(
        &self,
        gid: Gid,
        members: &GroupMembers,
        request: ClientRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        assert!(members.keys().all(|node| gid_of(*node) == gid), "{gid} is not at {members:?}");
        self.call(Some(members.keys().copied().collect()), request, timeout)
    }

    fn query_master(
        &self,
        asked: Query,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<QueryResult, Error>> {
        let reply = self.call(None, query(asked.to_bytes()), timeout);
        reply.map(|reply| Codec::decode(&reply?).ok_or(Error::Malformed)).boxed()
    }

    fn submit_to_master(
        &self,
        mut submitted: Command,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Response, Error>> {
        // Ids are shorter in traces without a nonce, which only a restored shardmaster needs.
        if let Command::Register { nonce } = &mut submitted {
            *nonce = 0;
        }
        let reply = self.call(None, command(idempotent(submitted)), timeout);
        Box::pin(async move {
            match Codec::decode(&reply.await?) {
                Some(sessions::Response::Done(response)) => Ok(response),
                _ => Err(Error::Malformed),
            }
        })
    }

    fn query_each_master(&self, asked: Query) -> BoxFuture<'static, Vec<QueryResult>> {
        let process = self.clone();
        Box::pin(async move {
            let replicas = process.with(|store, _| store.members(Gid::NONE)).await;
            let ask =
                |node| process.call(Some(vec![node]), query(asked.to_bytes()), Duration::ZERO);
            let replies = join_all(replicas.into_iter().map(ask)).await;
            replies.iter().flatten().filter_map(Codec::decode).collect()
        })
    }

    fn connections(&self) -> Option<&Connections> {
        None
    }
}
