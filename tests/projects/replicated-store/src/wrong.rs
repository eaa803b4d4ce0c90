//! A design that a verdict must refuse, with a reason.

use project::{Host, replicated_store::Design};

use crate::solution::StoreClient;

/// A design whose servers keep the runtime busy for ever.
pub struct Spins;

impl Design for Spins {
    type Client = StoreClient;

    async fn run_server(_: Host) -> anyhow::Result<()> {
        loop {
            tokio::task::yield_now().await;
        }
    }
}
