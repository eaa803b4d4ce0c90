//! The loop that runs every [`Task`]: it makes the task's calls and sets its timer, and decides nothing.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use protocol::{CallId, Time};

use super::Client;
use crate::task::{Call, Input, Task};

/// Returns the future that sends a request, retries it, and ends with its reply.
type Transport<'a, Request, Reply> = Box<dyn Fn(Request) -> BoxFuture<'a, Reply> + Send + 'a>;

/// A [`Task`] with its calls in flight. Dropping the runner cancels the calls.
pub struct Runner<'a, T: Task> {
    /// The task, which its user may read and change between two steps.
    pub task: T,
    client: Client,
    send: Transport<'a, T::Request, T::Reply>,
    calls: FuturesUnordered<InFlight<'a, T::Reply>>,
    timer: Option<Timer>,
    has_started: bool,
}

impl<'a, T: Task<Reply: 'a>> Runner<'a, T> {
    /// Prepares `task` to run with the clock and the shard map of `client`. `send` sends its requests.
    pub fn new(
        client: &Client,
        task: T,
        send: impl Fn(T::Request) -> BoxFuture<'a, T::Reply> + Send + 'a,
    ) -> Self {
        Self {
            task,
            client: client.clone(),
            send: Box::new(send),
            calls: FuturesUnordered::new(),
            timer: None,
            has_started: false,
        }
    }

    /// Runs the task until it is finished.
    pub async fn finish(&mut self) {
        while !self.has_started || !self.task.is_finished() {
            self.step().await;
        }
    }

    /// Waits for the next input, and lets the task handle it. Dropping the future loses no input.
    pub async fn step(&mut self) {
        let input = poll_fn(|context| self.poll_input(context)).await;

        let environment = self.client.environment();
        let calls =
            self.task.step(environment.now(), input, &|shards| self.client.group_by_owner(shards));

        for Call { id, delay, request } in calls {
            let mut reply = (self.send)(request);
            if !delay.is_zero() {
                reply = environment.sleep(delay).then(|()| reply).boxed();
            }
            self.calls.push(InFlight { id, reply });
        }
    }

    /// Cancels the calls that `is_needed` does not select.
    pub fn retain_calls(&mut self, is_needed: impl Fn(&T, CallId) -> bool) {
        // Collecting the calls again loses the order in which their replies have arrived.
        if self.calls.iter().all(|call| is_needed(&self.task, call.id)) {
            return;
        }
        let calls = std::mem::take(&mut self.calls).into_iter();
        self.calls = calls.filter(|call| is_needed(&self.task, call.id)).collect();
    }

    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Input<T::Reply>> {
        let environment = self.client.environment();
        let deadline = self.task.deadline();

        // The deadline comes first, so that a stream of replies cannot postpone it.
        if !self.has_started || deadline.is_some_and(|deadline| deadline <= environment.now()) {
            self.has_started = true;
            return Poll::Ready(Input::Wake);
        }
        if let Poll::Ready(Some(reply)) = self.calls.poll_next_unpin(context) {
            return Poll::Ready(reply);
        }

        // Nothing is ready, so the timer must wake the runner at the task's present deadline.
        if self.timer.as_ref().map(|timer| timer.deadline) != deadline {
            self.timer = deadline
                .map(|deadline| Timer { deadline, sleep: environment.sleep_until(deadline) });
        }
        if let Some(timer) = &mut self.timer
            && timer.sleep.poll_unpin(context).is_ready()
        {
            self.timer = None;
            return Poll::Ready(Input::Wake);
        }
        Poll::Pending
    }
}

/// The wait for a task's deadline.
struct Timer {
    deadline: Time,
    sleep: BoxFuture<'static, ()>,
}

/// A call that waits for its reply.
struct InFlight<'a, Reply> {
    id: CallId,
    reply: BoxFuture<'a, Reply>,
}

impl<Reply> Future for InFlight<'_, Reply> {
    type Output = Input<Reply>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Input<Reply>> {
        self.reply.poll_unpin(context).map(|reply| Input::Reply(self.id, reply))
    }
}
