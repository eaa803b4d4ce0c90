//! Describes the messages of `datastore` by the names of their variants.

use bytes::Bytes;
use datastore::{Command, Query, QueryResult, Response};
use simulator::observation::Label;

use super::{LayerPresenter, describe, other, other_reply};

pub(super) struct Datastore;

impl LayerPresenter for Datastore {
    fn command(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, |command: &Command| other(&format!("{command:?}")))
    }

    fn query(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, |query: &Query| other(&format!("{query:?}")))
    }

    fn response(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, |response: &Response| other_reply(response))
    }

    fn query_result(&self, bytes: &Bytes) -> Option<Label> {
        describe(bytes, |result: &QueryResult| other_reply(result))
    }
}
