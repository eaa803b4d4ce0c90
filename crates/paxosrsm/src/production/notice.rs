//! The log of what no call returns.

use protocol::Gid;
use tracing::{Level, dispatcher, subscriber::NoSubscriber};

/// Logs `text` about a replica of `group`.
pub(crate) fn log_notice(group: Gid, level: Level, text: &str) {
    Source { group, service: None }.log(level, text);
}

/// What tells a replica's lines from those of the other replicas in its process.
#[derive(Clone, Copy)]
pub(crate) struct Source {
    /// [`Gid::NONE`] if the service has only one group.
    pub(crate) group: Gid,
    /// The name of the service between the replicas, if the program has chosen one.
    pub(crate) service: Option<&'static str>,
}

impl Source {
    /// Logs `text`. An error goes to stderr if the program has set up no log, so that it is not missed.
    pub(crate) fn log(self, level: Level, text: &str) {
        // A field that is `None` does not appear.
        let group = (self.group != Gid::NONE).then_some(self.group.0);
        let service = self.service.filter(|_| group.is_none());
        match level {
            Level::ERROR if dispatcher::get_default(|log| log.is::<NoSubscriber>()) => {
                eprintln!("paxosrsm: {text}");
            }
            Level::ERROR => tracing::error!(group, service, "{text}"),
            Level::WARN => tracing::warn!(group, service, "{text}"),
            _ => tracing::info!(group, service, "{text}"),
        }
    }
}
