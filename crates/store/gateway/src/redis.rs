//! The Redis server. A request passes through its modules in this order:
//!
//! ```text
//! connection ─▶ request ─▶ session ─▶ table ─▶ command ─▶ executor ─┐
//!     ┌─────────────────────────────────────────────────────────────┘
//!     ├▶ direct ─────────────────────────────────────┬▶ reply
//!     └▶ queue ─▶ script ─▶ transaction ─▶ keyspace ─┘
//! ```

mod client;
mod command;
mod connection;
mod database;
mod direct;
mod executor;
mod glob;
mod introspection;
mod keyspace;
mod listing;
mod pipeline;
mod queue;
mod reply;
mod request;
mod script;
mod session;
mod table;
mod transaction;

use std::{sync::Arc, time::Instant};

use net::Connection;
use parking_lot::Mutex;

use crate::{
    budget::Account,
    shared::{Endpoints, Shared},
};
use client::{Client, Context};
use script::Scripts;
use session::Session;

/// The Redis server of a gateway.
pub(crate) struct Server(Arc<Context>);

impl Server {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self(Arc::new(Context {
            shared,
            clients: Mutex::default(),
            scripts: Scripts::default(),
            cursors: Arc::default(),
            queues: Arc::default(),
            started_at: Instant::now(),
        }))
    }

    /// Serves one connection until it ends.
    pub(crate) async fn serve(
        &self,
        stream: Connection,
        endpoints: Endpoints,
        account: Arc<Account>,
    ) {
        let client = Client::new(account.id, endpoints);
        let session = Session::new(Arc::clone(&self.0), client, Arc::clone(&account));
        connection::serve(session, stream, &account, &self.0.shared).await;
    }
}
