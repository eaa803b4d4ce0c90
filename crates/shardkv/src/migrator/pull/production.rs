//! Lets a pull go on only as far as its group has room, and freeze a shard only if all of it fits.
//!
//! The leader refuses a chunk of keys like any write. It cannot do that with a chunk of changes, which may follow
//! the freeze. So the migrator asks for the space of such a chunk, unless the shard is frozen:
//!
//! ```text
//!   chunk of changes ─▶ space? ─ no ─▶ frozen? ─ no ─┬─▶ an earlier reservation? ─▶ FreezeWithin
//!   end of a round ───▶ measure ─▶ space? ─ no ──────┘      └─ too small ─▶ space for the difference?
//!                                    └─ yes ─▶ Reserve ─▶ FreezeWithin        └─ yes ─▶ Reserve ─▶ …
//! ```
//!
//! Before cluster version 2, a plain `Freeze` takes the place of the last two steps. A pull that finds no way on
//! ends, and the next poll starts another.

use paxosrsm::ClusterVersion;

use super::PullStep;
use crate::{
    command::{Command, MigratorCommand, PendingMigrations, Query, QueryResult, Response},
    migrator::{Migrator, MigratorReply, MigratorRequest, Requests, Source},
    transfer::{TransferChunk, TransferCursor},
};

/// The fewest chunks of changes in a round that does not catch up.
const MIN_ROUND_CHUNKS: u32 = 16;
/// A rest of more bytes is *large*. It is copied before the freeze for as long as it shrinks. And only one
/// at a time is admitted, because the leader's measurement may not show the previous one yet.
const MAX_SMALL_REST_BYTES: u64 = 128 << 10;
/// The least that is reserved for the writes between the measurement of the rest and the freeze.
const MIN_MARGIN_BYTES: u64 = 16 << 10;
/// Each refused freeze makes that least margin four times larger, up to 64 MiB.
const MAX_MARGIN_INCREASES: u32 = 6;

/// The copying of a shard's changes, in *rounds*. A round copies what was left at its start.
#[derive(Debug, Default)]
pub(in crate::migrator) struct CatchUp {
    /// The rest at the start of this round, if it was measured.
    rest_bytes: Option<u64>,
    copied_bytes: u64,
    copied_chunks: u32,
    is_caught_up: bool,
    refused_freezes: u32,
}

impl CatchUp {
    /// Counts a chunk that is about to be installed, and returns whether it is the last of its round.
    pub(super) fn ends_round(&mut self, chunk: &TransferChunk) -> bool {
        if !matches!(chunk.next, TransferCursor::Changes { .. }) {
            return false;
        }
        self.copied_chunks += 1;
        self.copied_bytes += chunk.rest_bytes();
        chunk.is_caught_up
            || self.copied_chunks >= MIN_ROUND_CHUNKS
                && self.copied_bytes >= self.rest_bytes.unwrap_or(0)
    }

    /// Starts a round. Returns the bytes to reserve, unless the round is worth copying before the freeze.
    fn start_round(&mut self, rest_bytes: u64) -> Option<u64> {
        let is_shrinking = self.rest_bytes.is_none_or(|before| rest_bytes < before / 4 * 3);
        *self = Self { rest_bytes: Some(rest_bytes), copied_bytes: 0, copied_chunks: 0, ..*self };
        if is_shrinking && rest_bytes > MAX_SMALL_REST_BYTES {
            return None;
        }
        let margin = MIN_MARGIN_BYTES << (2 * self.refused_freezes.min(MAX_MARGIN_INCREASES));
        Some(rest_bytes.saturating_add(margin.max(rest_bytes / 4)))
    }
}

/// What one pull knows of the room for its shard.
#[derive(Clone, Debug, Default)]
pub(super) struct Room {
    is_frozen: bool,
    has_large_rest: bool,
}

/// A step in the diagram above.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::migrator) enum RoomStep {
    AskForChunk(TransferChunk),
    CheckFrozen(TransferChunk),
    Measure,
    AskForRest(u64),
    Reserve(u64),
    FreezeWithin,
    CheckReserved { needed: u64 },
    AskForMore { needed: u64, reserved: u64 },
    FreezeWithinReserved,
}

impl Migrator {
    /// Passes a fetched chunk on as soon as it may be installed.
    pub(super) fn admit_chunk(
        &mut self,
        source: Source,
        chunk: TransferChunk,
        requests: &mut Requests,
    ) {
        let Some(pull) = self.pulls.get(&source) else { return };
        self.catch_ups.entry(source).or_default().is_caught_up = chunk.is_caught_up;

        let is_changes = |cursor: &_| matches!(cursor, TransferCursor::Changes { .. });
        if is_changes(&pull.cursor)
            && is_changes(&chunk.next)
            && chunk.adds_data()
            && !pull.room.is_frozen
        {
            let bytes = chunk.rest_bytes();
            self.ask_for_space(source, RoomStep::AskForChunk(chunk), bytes, requests);
        } else {
            self.on_fetched(source, chunk, requests);
        }
    }

    /// Ends a round. The pull's cursor must be installed.
    pub(super) fn freeze_if_rest_fits(&mut self, source: Source, requests: &mut Requests) {
        let Some(pull) = self.pulls.get(&source) else { return };
        if pull.room.is_frozen {
            return self.fetch(source, requests);
        }
        let query =
            Query::Rest { shard: source.shard, config: source.config, from: pull.cursor.clone() };
        self.query_old_owner(source, PullStep::Room(RoomStep::Measure), query, requests);
    }

    pub(super) fn on_room_reply(
        &mut self,
        source: Source,
        step: RoomStep,
        reply: MigratorReply,
        requests: &mut Requests,
    ) {
        use MigratorReply::{Admitted, Unsupported};

        let Source { shard, config, .. } = source;
        let Some(pull) = self.pulls.get_mut(&source) else { return };
        let catch_up = self.catch_ups.entry(source).or_default();
        match (step, reply) {
            (RoomStep::AskForChunk(chunk), Admitted(_)) => self.on_fetched(source, chunk, requests),
            // An earlier pull may have frozen the shard. Only a frozen shard has a last chunk.
            (RoomStep::AskForChunk(chunk), _) => {
                let last =
                    Query::Chunk { shard, config, from: TransferCursor::Attachment(usize::MAX) };
                self.query_old_owner(
                    source,
                    PullStep::Room(RoomStep::CheckFrozen(chunk)),
                    last,
                    requests,
                );
            }
            (
                RoomStep::CheckFrozen(chunk),
                MigratorReply::QueryResult(QueryResult::Chunk(last)),
            ) if last.next == TransferCursor::End => {
                pull.room.is_frozen = true;
                self.on_fetched(source, chunk, requests);
            }

            (RoomStep::Measure, MigratorReply::QueryResult(QueryResult::Rest(Some(bytes)))) => {
                match catch_up.start_round(bytes) {
                    Some(bytes) => self.ask_for_rest(source, bytes, requests),
                    None => self.fetch(source, requests),
                }
            }
            // The old owner cannot measure, so the copy has to catch up.
            (RoomStep::Measure, Unsupported) if catch_up.is_caught_up => {
                self.ask_for_rest(source, MIN_MARGIN_BYTES, requests);
            }
            (RoomStep::Measure, Unsupported) => {
                catch_up.copied_chunks = 0;
                self.fetch(source, requests);
            }

            (
                RoomStep::AskForRest(bytes) | RoomStep::AskForMore { needed: bytes, .. },
                Admitted(version),
            ) if version >= ClusterVersion::V2 => {
                let reserve = Command::Migrator(MigratorCommand::Reserve { shard, config, bytes });
                let request = |_| MigratorRequest::LocalCommand(reserve);
                self.take_step(source, PullStep::Room(RoomStep::Reserve(bytes)), request, requests);
            }
            (RoomStep::Reserve(bytes), MigratorReply::Response(Response::Ok)) => {
                self.freeze_within(source, RoomStep::FreezeWithin, bytes, requests);
            }
            (
                RoomStep::FreezeWithin | RoomStep::FreezeWithinReserved,
                MigratorReply::Response(Response::Ok),
            ) => self.on_frozen(source, requests),
            (RoomStep::FreezeWithin, MigratorReply::Response(Response::Refused)) => {
                catch_up.refused_freezes = catch_up.refused_freezes.saturating_add(1);
                pull.room.has_large_rest = false;
                self.fetch(source, requests);
            }
            (RoomStep::AskForRest(_), Admitted(_)) | (RoomStep::FreezeWithin, Unsupported) => {
                let freeze = MigratorCommand::Freeze { shard, config };
                self.command_old_owner(source, PullStep::Freeze, freeze, requests);
            }

            // The space may be lacking only because an earlier pull has reserved it for this shard.
            (RoomStep::CheckFrozen(_), _) if !pull.is_installing => {
                self.check_reserved(source, 0, requests);
            }
            (RoomStep::AskForRest(needed), _) if !pull.is_installing => {
                self.check_reserved(source, needed, requests);
            }
            (
                RoomStep::CheckReserved { needed },
                MigratorReply::QueryResult(QueryResult::Reserved(reserved @ 1..)),
            ) if needed > reserved => {
                let step = RoomStep::AskForMore { needed, reserved };
                self.ask_for_space(source, step, needed - reserved, requests);
            }
            // The reservation may lack only a part of the margin.
            (RoomStep::AskForMore { reserved, .. }, _)
            | (
                RoomStep::CheckReserved { .. },
                MigratorReply::QueryResult(QueryResult::Reserved(reserved @ 1..)),
            ) => {
                self.freeze_within(source, RoomStep::FreezeWithinReserved, reserved, requests);
            }
            _ => {
                self.pulls.swap_remove(&source);
            }
        }
    }

    pub(super) fn on_frozen(&mut self, source: Source, requests: &mut Requests) {
        if let Some(pull) = self.pulls.get_mut(&source) {
            pull.room.is_frozen = true;
        }
        self.fetch(source, requests);
    }

    /// Forgets the rounds of the shards that are no longer incoming.
    pub(in crate::migrator) fn forget_catch_ups(&mut self, migrations: &PendingMigrations) {
        let incoming = &migrations.incoming;
        self.catch_ups
            .retain(|source, _| incoming.iter().any(|shard| Source::of(shard) == *source));
    }

    fn check_reserved(&mut self, source: Source, needed: u64, requests: &mut Requests) {
        let request = |_| MigratorRequest::LocalQuery(Query::Reserved(source.shard));
        self.take_step(
            source,
            PullStep::Room(RoomStep::CheckReserved { needed }),
            request,
            requests,
        );
    }

    fn freeze_within(
        &mut self,
        source: Source,
        step: RoomStep,
        bytes: u64,
        requests: &mut Requests,
    ) {
        let Source { shard, config, .. } = source;
        let from = self.pulls[&source].cursor.clone();
        let freeze = MigratorCommand::FreezeWithin { shard, config, from, bytes };
        self.command_old_owner(source, PullStep::Room(step), freeze, requests);
    }

    fn ask_for_rest(&mut self, source: Source, bytes: u64, requests: &mut Requests) {
        if bytes > MAX_SMALL_REST_BYTES {
            if self.pulls.values().any(|other| other.room.has_large_rest) {
                self.pulls.swap_remove(&source);
                return;
            }
            self.pulls[&source].room.has_large_rest = true;
        }
        self.ask_for_space(source, RoomStep::AskForRest(bytes), bytes, requests);
    }

    fn ask_for_space(
        &mut self,
        source: Source,
        step: RoomStep,
        bytes: u64,
        requests: &mut Requests,
    ) {
        self.take_step(
            source,
            PullStep::Room(step),
            |_| MigratorRequest::AskForSpace(bytes),
            requests,
        );
    }
}
