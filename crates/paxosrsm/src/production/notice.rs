//! The log of what no call returns.

use protocol::Gid;
use tracing::{Level, dispatcher, subscriber::NoSubscriber};

/// Logs `text`. An error goes to stderr if the program has set up no log, so that it is not missed.
pub(crate) fn log_notice(Gid(group): Gid, level: Level, text: &str) {
    match level {
        Level::ERROR if dispatcher::get_default(|log| log.is::<NoSubscriber>()) => {
            eprintln!("paxosrsm: {text}");
        }
        Level::ERROR => tracing::error!(group, "{text}"),
        Level::WARN => tracing::warn!(group, "{text}"),
        _ => tracing::info!(group, "{text}"),
    }
}
