//! Bounds what a refused or aborted transaction leaves behind, in full groups and in its client.

use protocol::codec;
use shardkv::{
    ShardId,
    task::{GroupByOwner, Task},
};

use super::{Coordinator, Purpose};
use crate::{
    commit::{Call, RequestResult},
    txn::MiniTransaction,
};

/// The size of a body that a prepare may still hold after its caller has returned, in bytes.
const MAX_SMALL_BODY_BYTES: u64 = 8 << 10;

pub(super) fn is_large(body: &MiniTransaction) -> bool {
    codec::size(body) > MAX_SMALL_BODY_BYTES
}

impl Coordinator {
    /// Handles the result of a prepare while votes count.
    ///
    /// After a full group has refused its part, the other prepares are awaited. Their groups may be full too, and
    /// an abort that overtakes a prepare has to be recorded there.
    pub(super) fn count_votes(
        &mut self,
        shards: Vec<ShardId>,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        if matches!(result, RequestResult::NoSpace(_)) && self.is_preparing() {
            return Vec::new();
        }
        let requests = self.on_prepare_result(shards, result, by_owner);
        if self.is_voting() && !self.is_preparing() { self.resolve(by_owner) } else { requests }
    }

    /// Returns whether the caller may go on: it has its outcome, and no prepare still holds much of its data.
    /// So a caller that bounds its own data bounds that of its coordinators.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_finished() || self.outcome().is_some() && !(self.is_large && self.is_preparing())
    }

    fn is_preparing(&self) -> bool {
        self.pending.any(|purpose| matches!(purpose, Purpose::Prepare(_)))
    }
}
