//! Delivers the requests of a backup to groups.

use datastore::{
    QueryResult, Response, Store,
    internals::{BackupReply, BackupRequest},
};
use paxosrsm::StateMachine;

pub fn deliver_backup(group: &mut Store, request: BackupRequest) -> BackupReply {
    match request {
        BackupRequest::Command(command) => match group.apply(command) {
            Response::Backup(reply) => reply,
            other => panic!("a backup is answered with {other:?}"),
        },
        BackupRequest::Query(query) => match group.query(query) {
            QueryResult::Backup(reply) => reply,
            other => panic!("a backup is answered with {other:?}"),
        },
    }
}
