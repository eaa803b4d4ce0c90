//! The steps of pulling one shard: fetch and install its chunks, freeze it, and fetch and install the rest.

mod production;

use protocol::Time;
use shardmaster::GroupMembers;

use super::{
    MAX_PULLS_PER_GROUP, Migrator, MigratorReply, MigratorRequest, Purpose, Requests, Source,
};
use crate::{
    command::{Command, IncomingShard, MigratorCommand, Query, QueryResult, Response},
    transfer::{TransferChunk, TransferCursor},
};

pub(super) use production::CatchUp;
use production::{Room, RoomStep};

/// Identifies one attempt to pull a shard. Replies to an earlier attempt are ignored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PullId {
    source: Source,
    attempt: u64,
}

/// The progress of pulling one shard from its old owner.
#[derive(Clone, Debug)]
pub(super) struct ShardPull {
    attempt: u64,
    pub(super) members: GroupMembers,
    /// The start of the most recently requested chunk.
    cursor: TransferCursor,
    /// A chunk that arrived while the previous one was still being installed.
    prefetched: Option<TransferChunk>,
    is_installing: bool,
    room: Room,
}

/// The step of a pull that a request performs.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum PullStep {
    Fetch,
    Install {
        /// The cursor after the chunk.
        next: TransferCursor,
        /// Whether to freeze the shard at the old owner after this chunk.
        should_freeze: bool,
    },
    Freeze,
    /// A step that makes sure that this group has room for the shard.
    Room(RoomStep),
}

impl Migrator {
    /// Starts to pull a shard from one old owner, unless that pull runs already or has to wait.
    pub(super) fn start_pull(&mut self, incoming: &IncomingShard, requests: &mut Requests) {
        if self.is_lost(incoming) {
            return;
        }
        let source = Source::of(incoming);
        let active = self.pulls.keys().filter(|other| other.gid == source.gid).count();
        if active >= MAX_PULLS_PER_GROUP || self.pulls.contains_key(&source) {
            return;
        }

        let pull = ShardPull {
            // `last_id` is unique per attempt, because every attempt sends a request.
            attempt: self.last_id,
            members: source.members_in(&self.latest_map).unwrap_or(&incoming.members).clone(),
            cursor: incoming.cursor.clone(),
            prefetched: None,
            is_installing: false,
            room: Room::default(),
        };
        self.pulls.insert(source, pull);
        self.fetch(source, requests);
    }

    pub(super) fn on_pull_reply(
        &mut self,
        now: Time,
        pull_id: PullId,
        step: PullStep,
        reply: MigratorReply,
        requests: &mut Requests,
    ) {
        let PullId { source, attempt } = pull_id;
        if self.pulls.get(&source).is_none_or(|pull| pull.attempt != attempt) {
            return;
        }

        match (step, reply) {
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::Chunk(chunk))) => {
                self.admit_chunk(source, chunk, requests);
            }
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::Skipped)) => {
                let abandon =
                    MigratorCommand::Abandon { shard: source.shard, config: source.config };
                // The shard has skipped this group. `Abandon` is sent as if it were the last `Install`,
                // so that its reply ends the pull.
                let last_step =
                    PullStep::Install { next: TransferCursor::End, should_freeze: false };
                self.commit(Purpose::Pull(pull_id, last_step), abandon, requests);
            }
            (PullStep::Install { next, should_freeze }, MigratorReply::Response(Response::Ok)) => {
                self.on_installed(now, source, next, should_freeze, requests);
            }
            (PullStep::Freeze, MigratorReply::Response(Response::Ok)) => {
                self.on_frozen(source, requests);
            }
            (PullStep::Room(step), reply) => self.on_room_reply(source, step, reply, requests),
            (PullStep::Fetch, MigratorReply::QueryResult(QueryResult::NoSuchShard)) => {
                self.pulls.swap_remove(&source);
                self.without_copy.insert(source, ());
            }
            // A step failed. End the pull; a later poll restarts it.
            _ => {
                self.pulls.swap_remove(&source);
            }
        }
    }

    /// Asks the old owner for the chunk at the pull's cursor.
    fn fetch(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&source) else { return };
        let query =
            Query::Chunk { shard: source.shard, config: source.config, from: pull.cursor.clone() };
        self.query_old_owner(source, PullStep::Fetch, query, requests);
    }

    fn on_fetched(&mut self, source: Source, chunk: TransferChunk, requests: &mut Requests) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        pull.prefetched = Some(chunk);
        if !pull.is_installing {
            self.install_next(source, requests);
        }
    }

    /// Installs the fetched chunk and prefetches the next one.
    fn install_next(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        let Some(chunk) = pull.prefetched.take() else { return };
        let from = pull.cursor.clone();
        let next = chunk.next.clone();

        // The old owner has nothing more to send until it has frozen the shard.
        if chunk.items.is_empty() && next == from {
            self.freeze_if_rest_fits(source, requests);
            return;
        }

        // Fast writers must not prolong the migration forever, so the copy need not have caught up.
        let should_freeze = self.catch_ups.entry(source).or_default().ends_round(&chunk);
        pull.cursor = next.clone();
        pull.is_installing = true;

        let pull_id = PullId { source, attempt: pull.attempt };
        let step = PullStep::Install { next: next.clone(), should_freeze };
        let install =
            MigratorCommand::Install { shard: source.shard, config: source.config, from, chunk };
        self.commit(Purpose::Pull(pull_id, step), install, requests);

        if !should_freeze && next != TransferCursor::End {
            self.fetch(source, requests);
        }
    }

    fn on_installed(
        &mut self,
        now: Time,
        source: Source,
        next: TransferCursor,
        should_freeze: bool,
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        pull.is_installing = false;
        if next == TransferCursor::End {
            self.pulls.swap_remove(&source);
            self.poll_now(now);
        } else if should_freeze {
            self.freeze_if_rest_fits(source, requests);
        } else {
            self.install_next(source, requests);
        }
    }

    fn query_old_owner(
        &mut self,
        source: Source,
        step: PullStep,
        query: Query,
        requests: &mut Requests,
    ) {
        let request = |members| MigratorRequest::RemoteQuery { gid: source.gid, members, query };
        self.take_step(source, step, request, requests);
    }

    fn command_old_owner(
        &mut self,
        source: Source,
        step: PullStep,
        command: MigratorCommand,
        requests: &mut Requests,
    ) {
        let command = Command::Migrator(command);
        let request =
            |members| MigratorRequest::RemoteCommand { gid: source.gid, members, command };
        self.take_step(source, step, request, requests);
    }

    /// Sends the `request` of a pull's next step. It gets the old owner's replicas.
    fn take_step(
        &mut self,
        source: Source,
        step: PullStep,
        request: impl FnOnce(GroupMembers) -> MigratorRequest,
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get(&source) else { return };
        let pull_id = PullId { source, attempt: pull.attempt };
        let request = request(pull.members.clone());
        self.send(Purpose::Pull(pull_id, step), request, requests);
    }
}
