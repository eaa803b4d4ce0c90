//! Brings back the keys of `synod node export` without undoing a later write.
//!
//! A recovery skips 10¹² versions. So a key that was written since has a higher version than its exported
//! line, and a key whose last write was lost has a lower one. Where versions cannot decide, the line is
//! printed for the operator: a key that the store lacks was either lost or deleted since. Such a line names
//! what the store had, so that loading it undoes no later write either.

use std::{collections::BTreeMap, time::SystemTime};

use bytes::Bytes;
use datastore::{Entry, Expiry, Projection, Timestamp, Version};
use futures_util::{StreamExt, stream};
use protocol::ClusterId;
use serde_json::{Value, json};
use txn2pc::{AbortReason, Compare, Op};

use crate::{
    entries::stored_entry_to_json,
    error::{CliError, Exit},
    flags::parse_cluster,
    output, output_file,
};

/// The number of keys that are merged at a time.
const CONCURRENT_KEYS: usize = 32;
/// The field of [`Condition::Exported`].
const EXPORTED_FROM: &str = "exported_from";
/// The field of [`Condition::Replaces`].
const REPLACES_VERSION: &str = "replaces_version";

/// When a line is written.
#[derive(Clone, Copy)]
pub(crate) enum Condition {
    /// If this cluster has the key in an older version.
    Exported(ClusterId),
    /// If the key still has this version, or is still absent.
    Replaces(Option<Version>),
}

impl Condition {
    /// Returns the condition of a line of JSON, with the line's own version.
    pub(super) fn parse(line: &Value) -> Result<Option<(Self, Version)>, &'static str> {
        let version = |field: &Value| {
            let number = field.as_str().and_then(|text| text.parse().ok());
            number.map(Version).ok_or("a version is missing, or is not a number in quotes")
        };
        let condition = match (line.get(EXPORTED_FROM), line.get(REPLACES_VERSION)) {
            (None, None) => return Ok(None),
            (_, Some(Value::Null)) => Self::Replaces(None),
            (_, Some(replaced)) => Self::Replaces(Some(version(replaced)?)),
            (Some(cluster), None) => {
                Self::Exported(parse_cluster(cluster.as_str().unwrap_or_default())?)
            }
        };
        Ok(Some((condition, version(&line["version"])?)))
    }

    /// Returns the line of JSON that writes `entry` under this condition.
    pub(crate) fn line(self, key: &[u8], entry: &Entry) -> Vec<u8> {
        let mut line = stored_entry_to_json(key, entry, Projection::Values);
        match self {
            Self::Exported(cluster) => line[EXPORTED_FROM] = cluster.to_string().into(),
            Self::Replaces(version) => {
                line[REPLACES_VERSION] = json!(version.map(|version| version.0.to_string()));
            }
        }
        line.to_string().into_bytes()
    }
}

/// The lines of the input that have a condition. Of several for one key, only the newest is kept.
#[derive(Default)]
pub(super) struct Merge(BTreeMap<Bytes, (Entry, Condition)>);

/// How many keys have met each fate.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) written: usize,
    pub(super) kept: usize,
    pub(super) undecided: usize,
}

enum Fate {
    Written,
    /// The store has the same or a newer value, or the line has expired.
    Kept,
    /// The operator must decide. The store has the key in this version, if at all.
    Undecided(Option<Version>),
}

impl Merge {
    pub(super) fn add(&mut self, key: Bytes, entry: Entry, condition: Condition) {
        if self.0.get(&key).is_none_or(|(earlier, _)| earlier.version < entry.version) {
            self.0.insert(key, (entry, condition));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the lines whose conditions hold, and prints the undecided ones.
    pub(super) async fn run(&self, client: &txn2pc::Client) -> Result<Counts, CliError> {
        // The shards of a lost group count their versions anew.
        let map = client.shardkv().latest_map().await?;
        let has_lost_group = map.removed.keys().any(|gid| map.is_lost(*gid));
        let comparable = client.shardkv().cluster().filter(|_| !has_lost_group);

        let merges = self.0.iter().map(async |(key, (entry, condition))| {
            (key, entry, merge_key(client, key, entry, *condition, comparable).await)
        });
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
                Fate::Undecided(stored) => {
                    counts.undecided += 1;
                    output::print_data(&Condition::Replaces(stored).line(key, entry))?;
                }
            }
        }

        // The operator deletes the directory and the export next.
        output_file::sync_stdout()?;
        Ok(counts)
    }
}

/// Merges one line. The store's versions can be compared only with those of the cluster `comparable`.
async fn merge_key(
    client: &txn2pc::Client,
    key: &Bytes,
    entry: &Entry,
    condition: Condition,
    comparable: Option<ClusterId>,
) -> Result<Fate, CliError> {
    loop {
        let read = client.get_many(vec![key.clone()]).await?.remove(0);
        let stored = read.value.is_some().then_some(read.version);
        let now = Timestamp::from(SystemTime::now());
        let has_expired = entry.deadline.is_some_and(|deadline| deadline <= now);
        let is_same = read.value.as_ref() == Some(&entry.value) && read.deadline == entry.deadline;
        if is_same || (stored.is_none() && has_expired) {
            return Ok(Fate::Kept);
        }

        match (condition, stored) {
            (Condition::Replaces(expected), _) if expected == stored => {}
            (Condition::Exported(cluster), Some(version)) if Some(cluster) == comparable => {
                if version >= entry.version {
                    return Ok(Fate::Kept);
                }
            }
            _ => return Ok(Fate::Undecided(stored)),
        }

        let compares = match stored {
            Some(version) => vec![Compare::Exists, Compare::Version(version)],
            None => vec![Compare::Absent],
        };
        let mut ops = vec![Op::Put(entry.value.clone())];
        ops.extend(entry.deadline.map(|deadline| Op::Expire(Expiry::At(deadline))));
        match client.update(key.clone(), compares, ops).await? {
            Ok(_) => return Ok(Fate::Written),
            // A client has written the key meanwhile.
            Err(AbortReason::CompareFailed { .. }) => {}
            Err(reason) => return Err(CliError::new(Exit::Refused, reason)),
        }
    }
}
