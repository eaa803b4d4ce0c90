//! Delivers the requests of transactions to groups.

use shardkv::ShardId;
use txn2pc::{
    Command, QueryResult, Response,
    commit::{RequestResult, Vote},
    layer::{ShardReply, ShardRequest},
};

use super::Harness;
use crate::GroupMachine;

pub fn shards_of(request: &ShardRequest) -> &[ShardId] {
    match request {
        ShardRequest::Command(shards, _) | ShardRequest::Query(shards, _) => shards,
        ShardRequest::GroupQuery(..) | ShardRequest::OneKey(..) => &[],
    }
}

pub fn describe_request(request: &ShardRequest) -> &'static str {
    match request {
        ShardRequest::Command(_, Command::Prepare { .. }) => "prepare",
        ShardRequest::Command(_, Command::Decide { decisions, .. })
            if decisions.iter().all(|decision| decision.commit) =>
        {
            "commit"
        }
        ShardRequest::Command(_, Command::Decide { .. }) => "abort",
        ShardRequest::Command(_, Command::ForceVote { .. }) => "force vote",
        ShardRequest::Query(..) => "status",
        ShardRequest::Command(_, Command::Forget(_)) => "forget",
        _ => "exec",
    }
}

pub fn describe_result(result: &RequestResult) -> String {
    let vote = |(shard, vote): &(ShardId, Vote)| match vote {
        Vote::Yes(_) => format!("{shard} votes yes"),
        Vote::No(reason) => format!("{shard} votes no: {reason}"),
        other => format!("{shard} replies {other:?}"),
    };
    match result {
        RequestResult::Reply(ShardReply::Response(Response::Votes(votes))) => {
            votes.iter().map(vote).collect::<Vec<_>>().join(", ")
        }
        RequestResult::Reply(ShardReply::Response(Response::TxnStatus(statuses))) => {
            format!("{statuses:?}")
        }
        RequestResult::Reply(ShardReply::QueryResult(QueryResult::TxnStatus(status))) => {
            format!("{status:?}")
        }
        RequestResult::Reply(ShardReply::Response(other)) => format!("{other:?}"),
        other => format!("{other:?}"),
    }
}

/// Delivers `request`. If a higher layer refuses it, it times out, as the clerk's retries would.
pub fn deliver(group: &mut impl GroupMachine, request: ShardRequest) -> RequestResult {
    let reply = match request {
        ShardRequest::Command(_, command) | ShardRequest::OneKey(_, command) => {
            group.apply_as(&command).map(ShardReply::Response)
        }
        ShardRequest::Query(_, query) | ShardRequest::GroupQuery(_, query) => {
            group.query_as(&query).map(ShardReply::QueryResult)
        }
    };
    reply.map_or(RequestResult::Timeout, RequestResult::Reply)
}

impl<M: GroupMachine> Harness<M> {
    /// Splits `shards` by their owner.
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let owner = |shard: &ShardId| self.master.latest().owner(*shard);
        let mut shards = shards.to_vec();
        shards.sort_by_key(owner);
        shards.chunk_by(|a, b| owner(a) == owner(b)).map(Vec::from).collect()
    }

    /// Delivers `request` to the owner of its shards.
    pub fn route(&mut self, request: ShardRequest) -> RequestResult {
        let owner = self.master.latest().owner(shards_of(&request)[0]);
        deliver(self.group(owner.0), request)
    }
}
