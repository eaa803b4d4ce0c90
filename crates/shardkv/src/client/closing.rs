//! Sends the [`CloseRequest`]s that let the shards discard the stored responses of finished requests.
//!
//! `clerk/open_requests/unreported.rs` decides when. No guarantee rests on them: if one is lost, or
//! finds that a shard has moved, the stored responses stay until the client's next request there,
//! or until its id expires.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use protocol::Time;

use super::Client;
use crate::{Error, clerk::Clerk, command::CloseRequest, session::ClosedRequests};

/// How long a [`CloseRequest`] is retried. It outlasts a change of leader, and hardly delays an exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Tells the shards that they may discard the stored responses of all finished requests. Call
    /// it before exiting. It takes one round of consensus, or a second if a group does not answer.
    pub async fn close_finished(&self) {
        let requests = self.shared.clerk().open_requests().report_all();
        self.clone().send_closes(requests).await;
    }

    /// Lets `close` close requests, and makes sure that the shards learn of it in time.
    pub(super) fn close_with(&self, close: impl FnOnce(&mut Clerk)) {
        let should_start = {
            let mut clerk = self.shared.clerk();
            close(&mut clerk);
            clerk.open_requests().start_checks()
        };
        if should_start {
            self.environment().spawn(Box::pin(self.clone().check_at_intervals()));
        }
    }

    async fn check_at_intervals(self) {
        loop {
            self.environment().sleep(self.limits().close_interval).await;
            let Some(requests) = self.shared.clerk().open_requests().end_interval() else { return };
            // A group that is down must not delay the next check.
            if !requests.is_empty() {
                self.environment().spawn(self.clone().send_closes(requests));
            }
        }
    }

    /// Sends each request to the owners of its shards.
    fn send_closes(self, requests: Vec<CloseRequest>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let deadline = self.environment().now().plus(CLOSE_TIMEOUT);
            let mut calls = Vec::new();
            for CloseRequest { client, closed, shards } in requests {
                for shards in self.group_by_owner(&shards) {
                    let part = CloseRequest { client, closed: closed.clone(), shards };
                    calls.push(self.send_close(part, deadline));
                }
            }
            join_all(calls).await;
        })
    }

    /// A full group may lack the room for a list of open requests, but it always closes those before the first.
    async fn send_close(&self, request: CloseRequest, deadline: Time) {
        if let Err(Error::NoSpace(_)) = self.request(request.clone(), deadline).await {
            let closed = ClosedRequests::below(request.closed.first_incomplete());
            let _ = self.request(CloseRequest { closed, ..request }, deadline).await;
        }
    }
}
