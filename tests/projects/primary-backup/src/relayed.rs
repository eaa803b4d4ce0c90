//! A design in which the clients relay the primary's whole state to the backup, after each operation.
//!
//! Each operation thus repairs a backup whose state is old or empty. A bug in the state transfer, which the
//! solution would show at once, stays hidden here unless a test keeps the clients idle.

use std::time::Duration;

use anyhow::Result;
use project::{
    Client, Host, NodeId, Operation, Request,
    primary_backup::{Design, Pinger, Role, View, ViewClient},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::solution::{Call, State};

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The bugs that the design can have.
pub mod bug {
    /// The design is right.
    pub const NONE: u8 = 0;
    /// The primary acknowledges a view before its backup has any state.
    pub const ACKNOWLEDGES_EARLY: u8 = 1;
    /// The primary leaves all transfers to the clients, and acknowledges no view.
    pub const NEVER_ACKNOWLEDGES: u8 = 2;
    /// A backup takes whichever state of its view arrives last.
    pub const TAKES_OLDER_STATE: u8 = 3;
}

/// The design, with one [`bug`] or none.
pub struct Relayed<const BUG: u8>;

impl<const BUG: u8> Design for Relayed<BUG> {
    type Client = RelayingClient;

    async fn run_server(host: Host) -> Result<()> {
        let mut pinger = Pinger::start(&host);
        let mut calls = host.serve::<ClientCall>();
        let mut snapshots = host.serve::<Snapshot>();
        let mut view = View::default();
        let mut own = Snapshot::default();

        loop {
            tokio::select! {
                next = pinger.next_view() => {
                    view = next;
                    if view.role == Role::Primary {
                        own.view = view.number;
                        if BUG == bug::ACKNOWLEDGES_EARLY {
                            pinger.acknowledge(view.number);
                        }
                        if BUG != bug::NEVER_ACKNOWLEDGES {
                            tokio::spawn(transfer(host.clone(), pinger.clone(), view, own.clone()));
                        }
                    }
                }
                (snapshot, responder) = snapshots.next() => {
                    let is_from_my_primary = view.role == Role::Backup && snapshot.view == view.number;
                    let is_newer = (snapshot.view, snapshot.calls) > (own.view, own.calls);
                    if is_from_my_primary && (is_newer || BUG == bug::TAKES_OLDER_STATE) {
                        own = snapshot;
                    }
                    responder.reply(is_from_my_primary);
                }
                (ClientCall(call), responder) = calls.next() => {
                    responder.reply((view.role == Role::Primary).then(|| {
                        own.calls += 1;
                        let result = own.state.apply(call);
                        Outcome { result, backup: view.backup, snapshot: own.clone() }
                    }));
                }
            }
        }
    }
}

/// The primary's state. The reply is `true` if the server is the backup of that view.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Snapshot {
    view: u64,
    /// The number of calls that were applied, which orders the snapshots of one view.
    calls: u64,
    state: State,
}

impl Request for Snapshot {
    type Reply = bool;
}

/// An operation of a client. The reply is `None` if the server is not the primary.
#[derive(Debug, Serialize, Deserialize)]
struct ClientCall(Call);

impl Request for ClientCall {
    type Reply = Option<Outcome>;
}

/// A `result` that counts once the `backup` has accepted the `snapshot`.
#[derive(Debug, Serialize, Deserialize)]
struct Outcome {
    result: Option<String>,
    backup: Option<NodeId>,
    snapshot: Snapshot,
}

/// Gives the backup the first state of a view, because the clients may be idle.
async fn transfer(host: Host, pinger: Pinger, view: View, snapshot: Snapshot) {
    let Some(backup) = view.backup else { return };
    while pinger.view().number == view.number {
        if host.call(backup, &snapshot).await == Ok(true) {
            return pinger.acknowledge(view.number);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The client, which calls the primary and then the backup.
pub struct RelayingClient {
    host: Host,
    view_service: ViewClient,
    seq: u64,
    primary: Option<NodeId>,
}

impl RelayingClient {
    async fn attempt(&self, call: &ClientCall) -> Option<Outcome> {
        let outcome = self.host.call(self.primary?, call).await.ok()??;
        let Some(backup) = outcome.backup else { return Some(outcome) };
        let is_accepted = self.host.call(backup, &outcome.snapshot).await.ok()?;
        is_accepted.then_some(outcome)
    }
}

impl Client<Operation> for RelayingClient {
    fn new(host: Host) -> Self {
        Self { view_service: ViewClient::new(&host), host, seq: 0, primary: None }
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.seq += 1;
        let call = ClientCall(Call { client: self.host.id(), seq: self.seq, operation });
        loop {
            if let Some(outcome) = self.attempt(&call).await {
                return outcome.result;
            }
            sleep(RETRY_PAUSE).await;
            self.primary = self.view_service.view().await.primary;
        }
    }
}
