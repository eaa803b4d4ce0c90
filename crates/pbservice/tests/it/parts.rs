//! The rules of the parts that know nothing of servers: the state, the table, the clerk.

use super::shell::b;

use crate::{
    change::{Change, RequestNo, SessionId},
    item::Item,
};

mod clerk;
mod sessions;
mod state;

/// A request that was not done before.
fn wants(session: u64, number: u64, change: Change) -> Item {
    Item::Do { session: SessionId(session), number: RequestNo(number), change }
}
