//! A primary/backup store, as one would write it on a blackboard.
//!
//! **The rule:** the primary answers a call only after the backup of its view has applied that call, and a
//! backup applies only what belongs to its own view. So the backup has each write that was answered. And once
//! the backup is promoted, the old primary can answer nothing, not even a get.
//!
//! A view begins with a transfer of the primary's whole state. Only then does the primary acknowledge the
//! view, which allows the view service to promote the backup.
//!
//! The primary does one thing at a time, so clients wait during a transfer, and the backup gets all calls in
//! the primary's order. Nothing is on a disk: if the last server with the state crashes, the store stops.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use project::{
    Client, Host, NodeId, Operation, Request, Requests,
    primary_backup::{Design, Pinger, Role, View, ViewClient},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// The time between two attempts. News of a view take about that long to reach all servers.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The design.
pub struct Solution;

impl Design for Solution {
    type Client = StoreClient;

    async fn run_server(host: Host) -> Result<()> {
        let mut server = Server::new(host);
        loop {
            tokio::select! {
                view = server.pinger.next_view() => server.on_view(view).await,
                (call, responder) = server.calls.next() => responder.reply(server.on_call(call).await),
                (update, responder) = server.updates.next() => responder.reply(server.on_update(update)),
            }
        }
    }
}

/// An operation of a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) client: NodeId,
    /// Counts the client's operations from 1. All attempts at one operation have the same number.
    pub(crate) seq: u64,
    pub(crate) operation: Operation,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done(Option<String>),
    /// The server is not the primary, or its view has ended. The call may still have taken effect.
    TryAgain,
}

impl Request for Call {
    type Reply = Reply;
}

/// What the primary of `view` sends to its backup.
#[derive(Debug, Serialize, Deserialize)]
struct Update {
    view: u64,
    change: Change,
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Transfer(State),
    Forward(Call),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum UpdateReply {
    Confirmed,
    /// The server is not the backup of that view: not yet, or no longer.
    Refused,
}

impl Request for Update {
    type Reply = UpdateReply;
}

/// All that the primary and the backup must agree on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    values: BTreeMap<String, String>,
    /// The sequence number of the last call of each client. A retry may come to the next primary, so this
    /// table is replicated with the values.
    last_seq: BTreeMap<NodeId, u64>,
}

impl State {
    /// Applies a call unless it was applied before, and returns its result.
    pub(crate) fn apply(&mut self, call: Call) -> Option<String> {
        // A client begins a call only after its previous one is done. So a lower number is a late copy.
        let last_seq = self.last_seq.entry(call.client).or_default();
        let is_new = call.seq > *last_seq;
        if is_new {
            *last_seq = call.seq;
        }

        match call.operation {
            // A repeated get may read again: its client is still waiting, or ignores the reply.
            Operation::Get { key } => return self.values.get(&key).cloned(),
            Operation::Put { key, value } if is_new => {
                self.values.insert(key, value);
            }
            Operation::Append { key, value } if is_new => {
                self.values.entry(key).or_default().push_str(&value);
            }
            Operation::Put { .. } | Operation::Append { .. } => {}
        }
        None
    }
}

/// The view has ended before its backup has confirmed an update.
struct ViewEnded;

struct Server {
    host: Host,
    pinger: Pinger,
    calls: Requests<Call>,
    updates: Requests<Update>,
    /// The view in which this server acts. The pinger may know a newer one.
    view: View,
    state: State,
    /// The last view in which this server has got a transfer.
    initialized_in: Option<u64>,
}

impl Server {
    fn new(host: Host) -> Self {
        Self {
            pinger: Pinger::start(&host),
            calls: host.serve(),
            updates: host.serve(),
            host,
            view: View::default(),
            state: State::default(),
            initialized_in: None,
        }
    }

    /// Begins a view. The view service names as its primary only a server that has the whole state.
    async fn on_view(&mut self, view: View) {
        self.view = view;
        if view.role != Role::Primary {
            return;
        }

        let transfer = Change::Transfer(self.state.clone());
        if self.update_backup(transfer).await.is_ok() {
            self.pinger.acknowledge(view.number);
        }
    }

    async fn on_call(&mut self, call: Call) -> Reply {
        if self.view.role != Role::Primary {
            return Reply::TryAgain;
        }

        // A get is forwarded too. Only the backup can tell this server that it has not been replaced.
        match self.update_backup(Change::Forward(call.clone())).await {
            Ok(()) => Reply::Done(self.state.apply(call)),
            Err(ViewEnded) => Reply::TryAgain,
        }
    }

    /// Sends a change until the backup confirms it, or the view ends.
    ///
    /// The backup may have applied a change without a reply. Giving up within the view would leave the two
    /// servers with different states, whereas the next view begins with a transfer.
    async fn update_backup(&mut self, change: Change) -> Result<(), ViewEnded> {
        // Without a backup, no other server can be promoted.
        let Some(backup) = self.view.backup else { return Ok(()) };

        let update = Update { view: self.view.number, change };
        while self.pinger.view().number == update.view {
            if self.host.call(backup, &update).await == Ok(UpdateReply::Confirmed) {
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(ViewEnded)
    }

    fn on_update(&mut self, update: Update) -> UpdateReply {
        let is_from_my_primary = self.view.role == Role::Backup && update.view == self.view.number;
        if !is_from_my_primary {
            return UpdateReply::Refused;
        }

        match update.change {
            // A late copy of the transfer would undo the calls that were forwarded since.
            Change::Transfer(_) if self.initialized_in == Some(update.view) => {}
            Change::Transfer(state) => {
                tracing::info!("takes the state of the primary of view {}", update.view);
                self.state = state;
                self.initialized_in = Some(update.view);
            }
            // A late copy of a forward does no harm: the state knows its sequence number.
            Change::Forward(call) => {
                self.state.apply(call);
            }
        }
        UpdateReply::Confirmed
    }
}

/// The client, which repeats its call at the primary until it has an answer.
pub struct StoreClient {
    host: Host,
    view_service: ViewClient,
    seq: u64,
    /// The primary when the client last asked the view service.
    primary: Option<NodeId>,
}

impl Client<Operation> for StoreClient {
    fn new(host: Host) -> Self {
        Self { view_service: ViewClient::new(&host), host, seq: 0, primary: None }
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.seq += 1;
        let call = Call { client: self.host.id(), seq: self.seq, operation };
        loop {
            if let Some(primary) = self.primary {
                if let Ok(Reply::Done(result)) = self.host.call(primary, &call).await {
                    return result;
                }
                sleep(RETRY_PAUSE).await;
            }
            self.primary = self.view_service.view().await.primary;
        }
    }
}
