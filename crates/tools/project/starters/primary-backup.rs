//! A primary/backup store. Your task is on the page `docs/projects/primary-backup.md`.
//!
//! Get a verdict with `cargo xtask project primary-backup --test`.

use project::{
    Client, Host, Operation,
    primary_backup::{Design, Pinger, ViewClient},
};

/// Your design. The verdict finds it by this name.
pub struct MyDesign;

impl Design for MyDesign {
    type Client = MyClient;

    /// Runs one of the three `project::primary_backup::SERVERS` for ever. After a crash it is called again.
    async fn run_server(host: Host) -> anyhow::Result<()> {
        let mut pinger = Pinger::start(&host);
        loop {
            let view = pinger.next_view().await;
            tracing::info!("serves nothing yet in {view}");
        }
    }
}

/// The part of your design that runs on a user's machine.
pub struct MyClient {
    host: Host,
    view_service: ViewClient,
}

impl Client<Operation> for MyClient {
    fn new(host: Host) -> Self {
        Self { view_service: ViewClient::new(&host), host }
    }

    /// Has the servers perform `operation` once, and keeps trying until it knows the result.
    async fn execute(&mut self, operation: Operation) -> Option<String> {
        let view = self.view_service.view().await;
        todo!("{:?} cannot `{operation}` in {view} yet: write `execute`", self.host.id())
    }
}
