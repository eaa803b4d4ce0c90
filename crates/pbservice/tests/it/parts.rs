//! The rules of the parts that know nothing of servers: the state, the table, the clerk.

use super::test_cluster::b;

use crate::{
    command::{Command, SeqNum, SessionId},
    item::Item,
};

mod clerk;
mod sessions;
mod state;

/// Builds the stream item for a command.
fn apply_item(session: u64, seq: u64, command: Command) -> Item {
    Item::Apply { session: SessionId(session), seq: SeqNum(seq), command }
}
