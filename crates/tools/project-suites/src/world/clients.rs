//! The clients of a run, the history of their operations, and the time limit of an operation.

use std::{rc::Rc, time::Duration};

use project::{
    Host, Request,
    machine::{FIRST_CLIENT, name},
};
use protocol::NodeId;
use tokio::sync::{mpsc, oneshot};
use virtual_time::event_log::hash;

use super::{World, millis, seconds};
use crate::{
    failure::Failure,
    token::{Draws, tokens},
    trace::{self, Kind},
};

/// The time in which an operation must be answered, from the moment at which the faults allow it.
const TIME_LIMIT: Duration = seconds(20);
/// The same limit on a lossy network.
const LOSSY_TIME_LIMIT: Duration = seconds(90);
/// The longest time for which a client with a load rests between two operations.
const MAX_REST: Duration = millis(150);

/// A request whose results a suite can check.
pub(crate) trait Judged: Request<Reply: Clone> + Clone {
    /// Describes the request and its result, if it has one, in about half a line. The `suspects` are tokens
    /// that must not be left out.
    fn describe(&self, result: Option<&Self::Reply>, suspects: &[String]) -> String;

    /// Checks that a correct store could have returned these results.
    #[allow(clippy::result_large_err, reason = "a run has at most one failure")]
    fn check(history: &[Entry<Self>]) -> Result<(), Failure>;

    /// The [`ExplainTimeout`] with which a run begins.
    fn explain_timeout(_world: &World<Self>, _delayed: &Entry<Self>, _failure: &mut Failure) {}
}

/// A function that draws the next request of a client.
pub(crate) type Load<Q> = Rc<dyn Fn(&mut Draws) -> Q>;

/// A function that adds to the failure of an unanswered operation what it may be waiting for.
pub(crate) type ExplainTimeout<Q> = Box<dyn Fn(&World<Q>, &Entry<Q>, &mut Failure)>;

/// An operation in the history. Operations begin and end between ticks. So of two that touch at one time,
/// the one that ends came first.
pub(crate) struct Entry<Q: Judged> {
    pub(crate) client: NodeId,
    pub(crate) request: Q,
    pub(crate) start: Duration,
    /// `None` while the operation runs, and for ever if its client has crashed.
    pub(crate) answer: Option<Answer<Q>>,
}

pub(crate) struct Answer<Q: Judged> {
    pub(crate) time: Duration,
    pub(crate) result: Q::Reply,
}

impl<Q: Judged> Entry<Q> {
    pub(crate) fn result(&self) -> Option<&Q::Reply> {
        self.answer.as_ref().map(|answer| &answer.result)
    }

    /// Returns whether this operation was answered before `other` began.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.time <= other.start)
    }

    /// Returns a line of evidence: the times, the client, the request and its result.
    pub(crate) fn line(&self, suspects: &[String]) -> String {
        let start = self.start.as_secs_f64();
        let end = match &self.answer {
            Some(answer) => format!("{:.3}", answer.time.as_secs_f64()),
            None => "never".to_owned(),
        };
        let operation = self.request.describe(self.result(), suspects);
        format!("{start:>7.3} to {end:<7} {:<3} {operation}", name(self.client))
    }

    /// Returns the operation in the form of the checker, with the number `id`.
    pub(crate) fn to_checked(
        &self,
        id: usize,
        action: history_checker::Invocation,
        result: impl FnOnce(&Q::Reply) -> history_checker::ReturnValue,
    ) -> history_checker::Operation {
        // The extra nanosecond puts a start after the answers of the same moment.
        let start = self.start.as_nanos() as u64 + 1;
        let invoked =
            history_checker::Operation::invoked(id as u64, self.client.0.into(), start, action);
        match &self.answer {
            Some(answer) => {
                invoked.completed(answer.time.as_nanos() as u64, result(&answer.result))
            }
            None => invoked,
        }
    }
}

/// A client as the test sees it. The design's client runs in a task on the client's machine.
pub(super) struct ClientState<Q: Judged> {
    host: Host,
    requests: mpsc::Sender<Q>,
    results: mpsc::Receiver<Q::Reply>,
    /// The index in the history of the operation that is running.
    running: Option<usize>,
    load: Option<Load<Q>>,
    /// The time before which the load begins no operation.
    rests_until: Duration,
}

/// Something that runs on a client's machine beside the design, from [`World::spawn`].
pub(crate) struct Task<T> {
    result: oneshot::Receiver<T>,
}

impl<Q: Judged> World<Q> {
    /// Starts a client of the design on a new machine.
    pub(crate) fn add_client(&mut self) -> NodeId {
        assert!(self.links.cuts.is_empty(), "a new client would bridge the cut: add it earlier");
        let last = *self.machines.keys().last().expect("there are servers");
        let id = FIRST_CLIENT.max(NodeId(last.0 + 1));
        self.add_machine(id);
        let hardware = self.power_on(id);
        let host = Host::new(id, hardware, &self.program.servers, self.draws.rng.next_u64());

        let (requests, mut inbox) = mpsc::channel(1);
        let (outbox, results) = mpsc::channel(1);
        let program = self.program.clone();
        let own_host = host.clone();
        self.runtime(id).spawn(async move {
            let mut client = program.new_client(own_host);
            while let Some(request) = inbox.recv().await {
                let _ = outbox.send(client.execute_boxed(request).await).await;
            }
        });

        let rests_until = self.now;
        let state = ClientState { host, requests, results, running: None, load: None, rests_until };
        self.clients.insert(id, state);
        id
    }

    pub(crate) fn add_clients(&mut self, count: usize) -> Vec<NodeId> {
        (0..count).map(|_| self.add_client()).collect()
    }

    /// Returns all operations so far, in the order of their starts.
    pub(crate) fn history(&self) -> &[Entry<Q>] {
        &self.history
    }

    /// Ends the run if a result was wrong. Each run ends with this check.
    pub(crate) fn check_history(&self) {
        if let Err(failure) = Q::check(&self.history) {
            failure.exit();
        }
    }

    /// Gives an idle client a request, and returns the index of that operation in the history.
    pub(crate) fn begin(&mut self, client: NodeId, request: Q) -> usize {
        let operation = self.history.len();
        let text = format!("begins {}", request.describe(None, &[]));
        hash(&text);
        trace::record(Kind::Operation, Some(client), text);

        let state = self.clients.get_mut(&client).expect("the client is up");
        assert!(state.running.replace(operation).is_none(), "the client is idle");
        assert!(state.requests.try_send(request.clone()).is_ok(), "an idle client has room");
        self.history.push(Entry { client, request, start: self.now, answer: None });
        operation
    }

    /// Requires that an operation is answered within the time limit from now, and returns its result.
    pub(crate) fn expect_answer(&mut self, operation: usize) -> Q::Reply {
        self.expect_answers(&[operation]);
        self.history[operation].result().expect("it was answered").clone()
    }

    /// Has an idle client perform a request within the time limit, and returns the result.
    pub(crate) fn perform(&mut self, client: NodeId, request: Q) -> Q::Reply {
        let operation = self.begin(client, request);
        self.expect_answer(operation)
    }

    /// Has idle `clients` perform all `requests`, as many at once as there are clients.
    pub(crate) fn perform_all(
        &mut self,
        clients: &[NodeId],
        requests: impl IntoIterator<Item = Q>,
    ) {
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            for (&client, request) in clients.iter().zip(requests.by_ref()) {
                self.begin(client, request);
            }
            self.expect_answers(&self.running_operations(clients));
        }
    }

    /// Lets each of the `clients` perform one request of `load` after the other, while time passes.
    pub(crate) fn start_load(&mut self, clients: &[NodeId], load: &Load<Q>) {
        for client in clients {
            self.clients.get_mut(client).expect("the client is up").load = Some(Rc::clone(load));
        }
    }

    /// Requires that each of the `clients`, which have a load, finishes what it is doing and one more
    /// operation, each within the time limit.
    pub(crate) fn expect_progress(&mut self, clients: &[NodeId]) {
        self.expect_answers(&self.running_operations(clients));

        let first_new = self.history.len();
        self.pass(MAX_REST + super::TICK);
        let is_of_clients = |index: &usize| clients.contains(&self.history[*index].client);
        let mut operations: Vec<_> =
            (first_new..self.history.len()).filter(is_of_clients).collect();
        operations.extend(self.running_operations(clients));
        self.expect_answers(&operations);
    }

    /// Ends all loads, and requires that each running operation is answered within the time limit.
    pub(crate) fn stop_loads(&mut self) {
        for state in self.clients.values_mut() {
            state.load = None;
        }
        let clients: Vec<_> = self.clients.keys().copied().collect();
        self.expect_answers(&self.running_operations(&clients));
    }

    /// Starts a task of the test, such as an operator's command, on the machine of `client`.
    pub(crate) fn spawn<F>(
        &mut self,
        client: NodeId,
        task: impl FnOnce(Host) -> F + Send + 'static,
    ) -> Task<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let host = self.clients[&client].host.clone();
        let (sender, result) = oneshot::channel();
        self.runtime(client).spawn(async move { drop(sender.send(task(host).await)) });
        Task { result }
    }

    /// Waits for the result of a task, for at most the time limit of an operation.
    pub(crate) fn await_task<T>(&mut self, mut task: Task<T>) -> Option<T> {
        self.pass_until(self.time_limit(), |_| !task.result.is_empty());
        task.result.try_recv().ok()
    }

    fn time_limit(&self) -> Duration {
        if self.is_lossy() { LOSSY_TIME_LIMIT } else { TIME_LIMIT }
    }

    fn running_operations(&self, clients: &[NodeId]) -> Vec<usize> {
        clients.iter().filter_map(|client| self.clients[client].running).collect()
    }

    fn expect_answers(&mut self, operations: &[usize]) {
        let unanswered = |world: &Self| {
            operations.iter().copied().find(|&operation| world.history[operation].answer.is_none())
        };
        let since = self.now;
        let limit = self.time_limit();
        self.pass_until(limit, |world| unanswered(world).is_none());

        let Some(operation) = unanswered(self) else { return };
        let entry = &self.history[operation];
        let description = entry.request.describe(None, &[]);
        let evidence = [
            entry.line(&[]),
            format!(
                "This operation was due from {:.3} on, but has no answer at {:.3}.",
                since.as_secs_f64(),
                self.now.as_secs_f64()
            ),
            format!("Faults in that time: {}.", self.describe_faults()),
        ];
        let rule = format!("an operation must be answered within {} s", limit.as_secs());
        let mut failure = Failure::now(rule, evidence).about(Some(entry.client));
        failure.from = entry.start;
        failure.machine_since = entry.start;
        failure.suspects = tokens(&description).into_iter().map(str::to_owned).collect();
        (self.explain_timeout)(self, entry, &mut failure);
        self.fail(failure)
    }

    /// Gives each client that has a load and has rested its next request.
    pub(super) fn continue_loads(&mut self) {
        let mut ready = Vec::new();
        for (&client, state) in &self.clients {
            if let Some(load) = &state.load
                && state.running.is_none()
                && state.rests_until <= self.now
            {
                ready.push((client, load(&mut self.draws)));
            }
        }
        for (client, request) in ready {
            self.begin(client, request);
        }
    }

    /// Adds the results of the last tick to the history.
    pub(super) fn collect_results(&mut self) {
        for (&client, state) in &mut self.clients {
            let Ok(result) = state.results.try_recv() else { continue };
            let entry = &mut self.history[state.running.take().expect("the client had a request")];

            let text = format!("has done {}", entry.request.describe(Some(&result), &[]));
            hash(&text);
            trace::record(Kind::Operation, Some(client), text);
            entry.answer = Some(Answer { time: self.now, result });
            state.rests_until = self.now + self.draws.rng.between(Duration::ZERO, MAX_REST);
        }
    }
}
