//! Real gateways on machines of their own, and what their users require of them.
//!
//! - [`users`] send random requests throughout a run, and [`history`] checks the replies.
//! - [`outage`] and [`lasting`] require that a set which is down takes only its own keys.
//! - [`rules`] has the rules that random requests do not reach.
//!
//! No user runs a script. A script needs a second thread, whose progress no seed determines, and
//! tokio stops the simulated clock while such a thread runs, so a script's read would never end.

mod history;
mod lasting;
mod outage;
mod rules;
mod users;
mod wire;

use std::{sync::Arc, time::Duration};

use gateway::{InProcess, Limits, Store, monitor::StoreMonitor, users::Users};
use net::Addr;

use crate::{faults::within, world::World};
pub use history::Lists;
pub use users::RandomUsers;
use wire::{Redis, Reply};

/// So few permits that the users of one kind of request can take them all.
const LIMITS: Limits =
    Limits { connections: 100, memory_bytes: 4 << 20, store_permits: 4, scripts: 3 };
/// Enough permits that the requests of several users run at the same time.
const ROOMY_LIMITS: Limits = Limits { store_permits: 256, ..LIMITS };
/// The time in which a gateway must serve a group that works, at its start and after a fault.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

impl World {
    /// Starts a gateway on a new machine with the name `host`.
    fn start_gateway(&self, host: &str, users: Users, limits: Limits) -> InProcess {
        let network = self.add_host(host);
        let addrs = self.addrs();
        let list: Vec<&str> = addrs.iter().map(Addr::as_str).collect();
        let store = Store::new(Arc::clone(&network), list.join(","));
        let monitor = Arc::new(StoreMonitor::of_gateway(network, addrs));
        InProcess::start(store, users, limits, monitor)
    }
}

/// Repeats `command` until it gets the reply `expected`, which it must within [`RECOVERY_TIME`].
async fn expect_soon(redis: &mut Redis, command: &str, expected: Reply) {
    let mut reply = Reply::Nil;
    let is_served = within(RECOVERY_TIME, async || {
        reply = redis.call(command).await;
        reply == expected
    });
    assert!(is_served.await, "convergence: {command} gets {reply:?}");
}
