//! Brings back the keys of `synod node export` without undoing a later write.
//!
//! A recovery skips 10¹² versions. So a key that was written since has a higher version than its exported
//! line, and a key whose last write was lost has a lower one. A key that the store lacks was either lost or
//! deleted since, which only the operator can tell.

use std::{collections::BTreeMap, time::SystemTime};

use bytes::Bytes;
use datastore::{Entry, Expiry, Projection, Timestamp};
use futures_util::{StreamExt, stream};
use txn2pc::{AbortReason, Compare, Op};

use crate::{
    entries::stored_entry_to_json,
    error::{CliError, Exit},
    output, output_file,
};

/// The number of keys that are merged at a time.
const CONCURRENT_KEYS: usize = 32;

/// The exported lines of the input. Of several for one key, only the newest is kept.
#[derive(Default)]
pub(super) struct Exported(BTreeMap<Bytes, Entry>);

/// How many exported keys have met each fate.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) written: usize,
    pub(super) kept: usize,
    pub(super) absent: usize,
}

enum Fate {
    Written,
    /// The store has this version or a newer one, or the key has expired in both.
    Kept,
    Absent,
}

impl Exported {
    pub(super) fn add(&mut self, key: Bytes, entry: Entry) {
        if self.0.get(&key).is_none_or(|earlier| earlier.version < entry.version) {
            self.0.insert(key, entry);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes each key that the store has in an older version, and prints each that it lacks.
    pub(super) async fn merge(&self, client: &txn2pc::Client) -> Result<Counts, CliError> {
        let merges = self
            .0
            .iter()
            .map(async |(key, entry)| (key, entry, merge_key(client, key, entry).await));
        let mut merges = stream::iter(merges).buffered(CONCURRENT_KEYS);

        let mut counts = Counts::default();
        while let Some((key, entry, fate)) = merges.next().await {
            let fate = fate.map_err(|error| {
                let message =
                    format!("a key was not merged ({error}); others may be: repeat the load");
                CliError::new(Exit::Unknown, message)
            })?;
            match fate {
                Fate::Written => counts.written += 1,
                Fate::Kept => counts.kept += 1,
                Fate::Absent => {
                    counts.absent += 1;
                    let line = stored_entry_to_json(key, entry, Projection::Values);
                    output::print_data(line.to_string().as_bytes())?;
                }
            }
        }

        // The operator deletes the directory and the export next.
        output_file::sync_stdout()?;
        Ok(counts)
    }
}

async fn merge_key(client: &txn2pc::Client, key: &Bytes, entry: &Entry) -> Result<Fate, CliError> {
    loop {
        let stored = client.get_many(vec![key.clone()]).await?.remove(0);
        if stored.value.is_none() {
            let now = Timestamp::from(SystemTime::now());
            let has_expired = entry.deadline.is_some_and(|deadline| deadline <= now);
            return Ok(if has_expired { Fate::Kept } else { Fate::Absent });
        }
        if stored.version >= entry.version {
            return Ok(Fate::Kept);
        }

        let mut ops = vec![Op::Put(entry.value.clone())];
        ops.extend(entry.deadline.map(|deadline| Op::Expire(Expiry::At(deadline))));
        let compares = vec![Compare::Exists, Compare::Version(stored.version)];
        match client.update(key.clone(), compares, ops).await? {
            Ok(_) => return Ok(Fate::Written),
            // A client has written the key meanwhile.
            Err(AbortReason::CompareFailed { .. }) => {}
            Err(reason) => return Err(CliError::new(Exit::Refused, reason)),
        }
    }
}
