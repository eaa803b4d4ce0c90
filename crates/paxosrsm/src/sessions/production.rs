//! The account of a service and its sessions.

use super::{ClientId, Command, Sessions};
use crate::{
    Codec, Metered, Service,
    memory::{Overhead, Space, Usage},
    state_machine::checksum,
};

/// The memory of a session in bytes, without the contents of its response.
const SESSION_BYTES: usize = 96;

impl<S: Service> Sessions<S> {
    /// Counts the response that is cached for `client`, in place of its earlier one.
    pub(super) fn count_response(&mut self, client: ClientId) {
        let Some(session) = self.sessions.peek_mut(&client) else { return };
        let mut encoded = Vec::new();
        if let Some(response) = &session.response {
            response.encode(&mut encoded);
        }
        self.response_bytes -= session.response_bytes;
        session.response_bytes = encoded.len();
        self.response_bytes += session.response_bytes;
    }
}

impl<S: Service> Metered for Sessions<S> {
    fn usage(&self) -> Usage {
        let sessions = self.sessions.len() * (SESSION_BYTES + size_of::<S::Response>());
        let session_bytes = (sessions + self.response_bytes) as u64;
        Usage {
            data_bytes: self.service.memory_bytes(),
            overhead: Overhead { session_bytes, ..Overhead::default() },
            freed_bytes: self.freed_bytes,
            ..Usage::default()
        }
    }

    fn needed_space(&self, command: &Self::Command) -> Space {
        match command {
            Command::Execute { command, .. } | Command::Idempotent(command)
                if self.service.needs_space(command) =>
            {
                Space::Headroom
            }
            // A client needs a session in order to delete. Sessions never expire, so they could use up the
            // reserve for good. Their number has a limit of its own.
            _ => Space::None,
        }
    }

    fn checksum(&self) -> Option<u64> {
        checksum(&self.service)
    }
}
