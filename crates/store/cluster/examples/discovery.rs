//! Service discovery: services register under a prefix with an expiry, and a client mirrors the live
//! ones.
//!
//! ```text
//! cargo run -p cluster --example discovery
//! ```

use std::{collections::BTreeMap, error::Error, time::Duration};

use cluster::{Bytes, Client, Config, Entry, Expiry, KeyRange, Node, watch::Watch};

const PREFIX: &str = "services/";
/// A service counts as dead this long after its last renewal.
const TTL: Duration = Duration::from_secs(1);

/// Keeps a service registered for as long as this task runs.
async fn register(client: Client, name: &str, addr: &'static str) {
    let key = format!("{PREFIX}{name}");
    loop {
        // A put also brings the key back if an outage has outlasted it.
        if let Err(error) = client.put_expiring(key.clone(), addr, Expiry::In(TTL)).await {
            eprintln!("{name} is not renewed: {error}");
        }
        tokio::time::sleep(TTL / 4).await;
    }
}

/// A copy of the live services.
struct Directory {
    watch: Watch,
    services: BTreeMap<Bytes, Entry>,
}

impl Directory {
    /// Watches first and then lists, so that no change falls between the two.
    async fn open(client: &Client) -> Result<Self, cluster::Error> {
        let watch = client.watch(KeyRange::prefix(PREFIX), None).await?;
        Ok(Self { watch, services: client.list(KeyRange::prefix(PREFIX)).await? })
    }

    /// Applies changes until exactly the services `names` are live.
    async fn wait_for(&mut self, names: &[&str]) -> Result<(), cluster::Error> {
        let keys: Vec<_> = names.iter().map(|name| format!("{PREFIX}{name}")).collect();
        while !self.services.keys().eq(&keys) {
            // After `WatchEnded`, a long-lived program would open the directory again.
            self.watch.next().await?.apply_to(&mut self.services);
        }
        for (key, entry) in &self.services {
            println!("  {} is at {}", key.escape_ascii(), entry.value.escape_ascii());
        }
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(Config { listen: "127.0.0.1:0".into(), ..Config::new(&dir) }).await?;
    let client = Client::connect(node.addr()).await?;

    let mail = tokio::spawn(register(client.clone(), "mail", "10.0.0.1:25"));
    let mut directory = Directory::open(&client).await?;
    println!("mail starts:");
    directory.wait_for(&["mail"]).await?;

    let web = tokio::spawn(register(client.clone(), "web", "10.0.0.2:80"));
    println!("web starts:");
    directory.wait_for(&["mail", "web"]).await?;

    mail.abort();
    println!("mail crashes, and its key expires:");
    directory.wait_for(&["web"]).await?;

    web.abort();
    node.shutdown().await?;
    Ok(())
}
