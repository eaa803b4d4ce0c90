//! Converts between the errors and connections of the binary and those of [`process_cluster`].

use process_cluster::ErrorKind;

use crate::{
    error::{CliError, Exit},
    store::Connections,
};

impl From<process_cluster::Error> for CliError {
    fn from(process_cluster::Error { kind, message }: process_cluster::Error) -> Self {
        let exit = match kind {
            ErrorKind::CheckFailed => Exit::CheckFailed,
            ErrorKind::Refused => Exit::Refused,
            ErrorKind::OutcomeUnknown => Exit::Unknown,
            ErrorKind::Environment => Exit::Environment,
        };
        Self { exit, message }
    }
}

/// Lets `bench` count the errors of its requests.
impl From<CliError> for process_cluster::Error {
    fn from(CliError { exit, message }: CliError) -> Self {
        let kind = match exit {
            Exit::CheckFailed => ErrorKind::CheckFailed,
            Exit::Unknown => ErrorKind::OutcomeUnknown,
            Exit::Environment => ErrorKind::Environment,
            _ => ErrorKind::Refused,
        };
        Self { kind, message }
    }
}

/// Lets `bench` use the binary's own client on a local cluster.
impl From<process_cluster::Connections> for Connections {
    fn from(connections: process_cluster::Connections) -> Self {
        match connections {
            process_cluster::Connections::Kv(group) => Self::Kv(group),
            process_cluster::Connections::Pb(store) => Self::Pb(store),
            process_cluster::Connections::Shard(store) => Self::Shard(store),
        }
    }
}
