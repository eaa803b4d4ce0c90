//! A replicated store. Your task is on the page `docs/projects/replicated-store.md`.
//!
//! Get a verdict with `cargo xtask project replicated-store --test`.

use project::{Client, Host, Operation, replicated_store::Design};

/// Your design. The verdict finds it by this name.
pub struct MyDesign;

impl Design for MyDesign {
    type Client = MyClient;

    /// Runs one of the three `project::replicated_store::SERVERS` for ever. After a crash it is called
    /// again, with the same disk. `project::replicated_store::Paxos` is the replicated log.
    async fn run_server(host: Host) -> anyhow::Result<()> {
        tracing::info!("{} has started, and serves nothing yet", host.id());
        std::future::pending().await
    }
}

/// The part of your design that runs on a user's machine.
pub struct MyClient {
    host: Host,
}

impl Client<Operation> for MyClient {
    fn new(host: Host) -> Self {
        Self { host }
    }

    /// Has the servers perform `operation` once, and keeps trying until it knows the result.
    async fn execute(&mut self, operation: Operation) -> Option<String> {
        todo!("{:?} cannot `{operation}` yet: write `execute`", self.host.id())
    }
}
