//! Clients that fill all groups, go on writing while shards move, and then delete all that they have written.
//!
//! - **Way out:** no delete of a stored key lacks room. After the last delete, writes pass and all
//!   migrations end, although the limit stays.
//! - **Refused writes:** once a large transaction has returned with a known outcome, its client holds none of its values.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use datastore::{Client, Error};
use protocol::{Rng, Time};
use shardkv::ShardMap;
use table::{KeyRange, Projection, Scan};
use txn2pc::{Compare, MiniTransaction, Op};

use crate::shard::{Io, ShardedStore, clients::NO_TIMEOUT};

const WRITING_CLIENTS: u64 = 6;
/// The number of hash tags. The keys of one are in one shard.
const TAGS: u64 = 64;
/// The size of the values of one transaction together.
const WRITTEN_BYTES: usize = 32 << 10;
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(30);
const MAX_DELETE_PAUSE: Duration = Duration::from_millis(300);

fn tag_prefix(tag: u64) -> String {
    format!("{{full {tag}}}")
}

/// Where a writer puts its keys.
#[derive(Clone, Copy)]
enum Writer {
    /// Under this tag, which no other writer has.
    Feed(u64),
    /// Under many of the first [`TAGS`] at once.
    Spread,
}

impl ShardedStore {
    pub(super) fn start_filling(&mut self, io: &mut Io) {
        for number in 0..WRITING_CLIENTS {
            let client = self.add_client(None);
            for writer in [Writer::Feed(TAGS + number), Writer::Spread] {
                self.data_model.running += 1;
                self.write_repeatedly(io, client, writer);
            }
        }
        self.data_model.running += 1;
        let deleter = self.add_client(None);
        self.delete_repeatedly(io, deleter);
    }

    fn write_repeatedly(&mut self, io: &mut Io, client: usize, writer: Writer) {
        if io.now >= self.fault_phase_end {
            self.data_model.running -= 1;
            return;
        }

        let values: Arc<[u8]> = vec![b'v'; WRITTEN_BYTES].into();
        let held = Arc::downgrade(&values);
        let txn2pc = self.clients[client].txn2pc.clone();
        let mut body = random_write(writer, &mut io.rng, io.now, &Bytes::from_owner(values));
        if let Some(map) = txn2pc.shardkv().map()
            && io.rng.chance(200)
        {
            add_failing_compare(&mut body, tag_prefix(io.rng.below(TAGS)).into(), &map);
        }
        let is_large = body.ops.iter().map(|(_, op)| op.size()).sum::<usize>() > WRITTEN_BYTES / 2;
        self.spawn(client, async move { txn2pc.txn(body).await }, move |store, io, result| {
            match result {
                Ok(_) => store.probes.hit("acknowledged"),
                Err(txn2pc::Error::Store(Error::NoSpace(_))) => {
                    store.probes.hit("transaction refused for space");
                }
                Err(_) => {}
            }
            let is_unknown = matches!(result, Err(txn2pc::Error::OutcomeUnknown(_)));
            assert!(
                is_unknown || !is_large || held.strong_count() == 0,
                "refused writes: the client holds the values after {result:?}"
            );
            store.schedule_within(io, MAX_WRITE_PAUSE, move |store, io| {
                store.write_repeatedly(io, client, writer);
            });
        });
    }

    /// Deletes a few keys at a time while the others write, and then all keys.
    fn delete_repeatedly(&mut self, io: &mut Io, client: usize) {
        let store = self.datastore_client(client, NO_TIMEOUT);
        let have_writers_ended = self.data_model.running == 1;
        if have_writers_ended {
            self.spawn(client, get_out(store), |store, _, result| {
                result.unwrap_or_else(|error| panic!("way out: {error}"));
                store.data_model.running -= 1;
            });
            return;
        }

        let (tag, limit) = if io.rng.chance(150) {
            (TAGS + io.rng.below(WRITING_CLIENTS), io.rng.pick(&[32, 1000]))
        } else {
            (io.rng.below(TAGS), io.rng.pick(&[1, 8]))
        };
        let prefix = tag_prefix(tag);
        self.spawn(
            client,
            async move { delete_first(&store, prefix, limit).await },
            move |store, io, result| {
                if let Err(error @ Error::NoSpace(_)) = result {
                    panic!("way out: a delete was refused: {error}");
                }
                store.schedule_within(io, MAX_DELETE_PAUSE, move |store, io| {
                    store.delete_repeatedly(io, client);
                });
            },
        );
    }
}

/// Draws a transaction that writes `values` under new keys.
fn random_write(writer: Writer, rng: &mut Rng, now: Time, values: &Bytes) -> MiniTransaction {
    let (count, common_tag) = match writer {
        Writer::Feed(tag) => (4, Some(tag)),
        Writer::Spread => (32, None),
    };

    let mut body = MiniTransaction::default();
    for value in values.chunks(values.len() / count) {
        let tag = common_tag.unwrap_or_else(|| rng.below(TAGS));
        // The newest keys come first, as in a feed.
        let key = format!("{}{:016x}/{}", tag_prefix(tag), !now.0, rng.below(1000));
        body.ops.push((key.into(), Op::Put(values.slice_ref(value))));
    }
    body
}

/// Makes `body` depend on a key that is `missing`. Its group gets no write, and so votes no even if it is full.
fn add_failing_compare(body: &mut MiniTransaction, missing: Bytes, map: &ShardMap) {
    let owner = |key: &Bytes| map.owner(map.shard_of(key));
    body.ops.retain(|(key, _)| owner(key) != owner(&missing));
    body.compares.push((missing, Compare::Exists));
}

/// Deletes up to `limit` keys with `prefix`, the first of them by an ordinary delete. Returns whether there were any.
async fn delete_first(store: &Client, prefix: String, limit: usize) -> Result<bool, Error> {
    let page = store
        .scan(Scan { range: KeyRange::prefix(prefix), limit, projection: Projection::Keys })
        .await?;
    let mut keys = page.entries.into_iter().map(|(key, entry)| (key, entry.version));
    let Some((first, _)) = keys.next() else { return Ok(page.next.is_some()) };

    store.shardkv().delete(first).await?;
    for key in store.delete_listed(keys.collect()).await? {
        store.shardkv().delete(key).await?;
    }
    Ok(true)
}

/// Deletes all that the writers have stored, and writes to each of their shards again.
async fn get_out(store: Client) -> Result<(), Error> {
    loop {
        match delete_first(&store, "{full ".into(), 1000).await {
            Ok(false) => break,
            Ok(true) | Err(Error::OutcomeUnknown) => {}
            Err(error) => return Err(error),
        }
    }

    for tag in 0..TAGS {
        // A group is full until it has been measured again, and has dropped its old copies.
        while let Err(Error::NoSpace(_)) =
            store.shardkv().put(tag_prefix(tag).into(), "again".into()).await
        {
            store.shardkv().environment().sleep(MAX_WRITE_PAUSE).await;
        }
    }
    Ok(())
}
