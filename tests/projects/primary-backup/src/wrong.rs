//! Designs that keep a single copy. They pass the stages before the failover, which must refuse them.

use anyhow::Result;
use project::{
    Client, Host, NodeId, Operation,
    primary_backup::{Design, SERVERS, VIEW_SERVICE},
};

use crate::solution::{Call, Reply, State};

/// A design whose clients use only the first server.
pub struct OneServer;

impl Design for OneServer {
    type Client = ClientOf<{ SERVERS[0].0 }>;

    async fn run_server(host: Host) -> Result<()> {
        serve_alone(host).await
    }
}

/// A design that keeps its data on the node that never fails.
pub struct AtTheViewService;

impl Design for AtTheViewService {
    type Client = ClientOf<{ VIEW_SERVICE.0 }>;

    async fn run_server(_: Host) -> Result<()> {
        std::future::pending().await
    }

    async fn run_view_service(host: Host) -> Result<()> {
        serve_alone(host).await
    }
}

async fn serve_alone(host: Host) -> Result<()> {
    let mut state = State::default();
    let mut calls = host.serve::<Call>();
    loop {
        let (call, responder) = calls.next().await;
        responder.reply(Reply::Done(state.apply(call)));
    }
}

/// A client that calls only the node with the id `NODE`.
pub struct ClientOf<const NODE: u16> {
    host: Host,
    seq: u64,
}

impl<const NODE: u16> Client<Operation> for ClientOf<NODE> {
    fn new(host: Host) -> Self {
        Self { host, seq: 0 }
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.seq += 1;
        let call = Call { client: self.host.id(), seq: self.seq, operation };
        loop {
            if let Ok(Reply::Done(result)) = self.host.call(NodeId(NODE), &call).await {
                return result;
            }
        }
    }
}
