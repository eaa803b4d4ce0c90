//! A client that takes one backup after another with the real [`BackupDriver`].

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use datastore::{
    BackupDriver, BackupId, BackupQuery, BackupReply, BackupRequest, Inventory, Query, QueryResult,
    Response, Store,
};
use histcheck::StepKind;
use paxosrsm::{Codec, StateMachine};
use protocol::{Gid, NodeId, Time};
use sim::CheckResult;

use super::{Entries, Io, MAX_PAUSE, ShardedStore};
use crate::simulation::shard::network::{command, query};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// What each group held when it was first seen paused for a backup.
pub(super) type Pauses = BTreeMap<(Gid, BackupId), Inventory>;

struct Backup {
    driver: BackupDriver,
    began: Time,
    entries: Entries,
    replies: BTreeMap<Gid, BackupReply>,
}

impl ShardedStore {
    /// Checks that the paused `state` of `node` has not changed during its pause.
    pub(super) fn check_pause(&mut self, node: NodeId, state: &Store) -> CheckResult {
        let (group, result) = (state.group(), state.query(Query::Backup(BackupQuery::Inventory)));
        let QueryResult::Backup(BackupReply::Inventory(held)) = result else {
            panic!("an inventory is answered with {result:?}")
        };
        if let Some(step) = &self.txns.pending_plain
            && step.kind == StepKind::Append
            && self.leaders.contains(&node)
            && group.shard_for_key(&step.key).is_some()
        {
            self.probes.hit("plain write met a pause");
        }
        let first = self.data_model.pauses.entry((group.gid(), held.last_backup));
        if *first.or_insert_with(|| held.clone()) != held {
            return Err(format!("pause: a shard of {} has changed during a pause", group.gid()));
        }
        Ok(())
    }

    /// Begins an attempt. Some have a short time limit, or do not know all groups.
    pub(super) fn back_up_repeatedly(&mut self, io: &mut Io) {
        let groups = self.params.gids().filter(|_| !io.rng.chance(100)).collect();
        let limit = Duration::from_millis(2 << io.rng.below(7));
        let driver = BackupDriver::new(groups, self.params.shards, limit, io.rng.next_u64());
        let (entries, replies) = Default::default();
        self.begin_round(io, Backup { driver, began: io.now, entries, replies });
    }

    fn begin_round(&mut self, io: &mut Io, backup: Backup) {
        let requests = backup.driver.requests();
        if requests.is_empty() {
            return self.end_backup(io, &backup);
        }
        // The last request of the round to complete holds the only reference.
        let backup = Rc::new(std::cell::RefCell::new(backup));
        for (gid, request) in requests {
            let backup = Rc::clone(&backup);
            self.send_backup_request(io, gid, request, move |store, io, reply| {
                backup.borrow_mut().replies.extend(reply.map(|reply| (gid, reply)));
                if let Some(backup) = Rc::into_inner(backup) {
                    store.end_round(io, backup.into_inner());
                }
            });
        }
    }

    fn end_round(&mut self, io: &mut Io, mut backup: Backup) {
        let Ok(entries) = backup.driver.on_replies(std::mem::take(&mut backup.replies)) else {
            self.probes.hit("backup failed");
            self.free_images(io, &backup);
            return self.schedule_within(io, MAX_PAUSE, Self::back_up_repeatedly);
        };
        backup.entries.extend(entries);
        self.begin_round(io, backup);
    }

    fn end_backup(&mut self, io: &mut Io, backup: &Backup) {
        if backup.driver.summary().is_none() {
            return self.schedule_within(io, MAX_PAUSE, Self::back_up_repeatedly);
        }
        self.probes.hit("backup taken");
        let accounts = backup.entries.iter().filter(|(key, _)| key.starts_with(b"account"));
        let balances = accounts.map(|(_, it)| String::from_utf8_lossy(&it.value).parse::<i64>());
        let sum = balances.sum::<Result<i64, _>>().expect("numbers");
        assert!(sum == 0, "constant total: a backup holds {sum}");
        self.record_reads(self.list_reads(&backup.entries), backup.began, io.now);
        self.free_images(io, backup);
        self.repeat(io, Self::back_up_repeatedly);
    }

    /// Ends the backup, unless the client crashes first and leaves that to the leaders.
    fn free_images(&mut self, io: &mut Io, backup: &Backup) {
        if !io.rng.chance(200) {
            for (gid, request) in backup.driver.end_requests() {
                self.send_backup_request(io, gid, request, |_, _, _| {});
            }
        }
    }

    fn send_backup_request(
        &mut self,
        io: &mut Io,
        gid: Gid,
        request: BackupRequest,
        callback: impl FnOnce(&mut Self, &mut Io, Option<BackupReply>) + 'static,
    ) {
        let request = match request {
            BackupRequest::Command(inner) => command(inner.to_bytes()),
            BackupRequest::Query(inner) => query(inner.to_bytes()),
        };
        let (route, is_command) = ((None, self.members(gid)), request.is_command);
        self.call(io, route, request, REQUEST_TIMEOUT, move |store, io, bytes| {
            let reply = bytes.map(|bytes| match (is_command, Codec::decode(&bytes)) {
                (true, Some(Response::Backup(reply))) => reply,
                _ => match QueryResult::decode(&bytes) {
                    Some(QueryResult::Backup(reply)) => reply,
                    other => panic!("a backup is answered with {other:?}"),
                },
            });
            callback(store, io, reply);
        });
    }
}
