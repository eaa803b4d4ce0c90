//! A client that takes one backup after another.

use std::{collections::BTreeMap, time::Duration};

use datastore::{
    BackupError, Client, Query, QueryResult, Store,
    internals::{BackupId, BackupQuery, BackupReply, Inventory},
};
use history_checker::StepKind;
use paxosrsm::StateMachine;
use protocol::{Gid, NodeId, Time};
use simulator::CheckResult;

use super::{Entries, Io, MAX_PAUSE, NO_TIMEOUT, ShardedStore};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// What each group held when it was first seen paused for a backup.
pub(super) type Pauses = BTreeMap<(Gid, BackupId), Inventory>;

impl ShardedStore {
    /// Checks that the paused `state` of `node` has not changed during its pause.
    pub(super) fn check_pause(&mut self, node: NodeId, state: &Store) -> CheckResult {
        let group = state.group();
        let result = state.query(Query::Backup(BackupQuery::Inventory));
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

        let pause = self.data_model.pauses.entry((group.gid(), held.last_backup));
        let first_held = pause.or_insert_with(|| held.clone());
        if *first_held != held {
            return Err(format!("pause: a shard of {} has changed during a pause", group.gid()));
        }
        Ok(())
    }

    /// Begins a backup. Some are dropped halfway, so that the leaders must end them.
    ///
    /// Each backup has a new client, as `synod backup` does. That client must search for the leaders, so
    /// its requests reach the groups at different times.
    pub(super) fn back_up_repeatedly(&mut self, io: &mut Io) {
        let client = self.add_client(None);
        let began = io.now;
        let caller = self.datastore_client(client, REQUEST_TIMEOUT);

        let is_impatient = io.now < self.fault_phase_end && io.rng.chance(200);
        let patience = if is_impatient {
            io.rng.between(Duration::ZERO, Duration::from_millis(10))
        } else {
            NO_TIMEOUT
        };
        let backup = async move {
            caller.shardkv().environment().timeout(patience, download(&caller)).await
        };

        self.spawn(client, backup, move |store, io, result| {
            let Some(Ok(entries)) = result else {
                store.probes.hit("backup failed");
                store.schedule_within(io, MAX_PAUSE, Self::back_up_repeatedly);
                return;
            };
            store.check_backup(&entries, began, io.now);
            store.repeat(io, Self::back_up_repeatedly);
        });
    }

    fn check_backup(&mut self, entries: &Entries, began: Time, ended: Time) {
        self.probes.hit("backup taken");

        let mut sum = 0;
        for (key, entry) in entries {
            if key.starts_with(b"account") {
                sum += String::from_utf8_lossy(&entry.value).parse::<i64>().expect("numbers");
            }
        }
        assert!(sum == 0, "constant total: a backup holds {sum}");

        self.record_reads(self.list_reads(entries), began, ended);
    }
}

async fn download(client: &Client) -> Result<Entries, BackupError> {
    let mut backup = client.backup().await?;
    let mut entries = Entries::new();
    while let Some(page) = backup.next_page().await? {
        entries.extend(page);
    }
    Ok(entries)
}
