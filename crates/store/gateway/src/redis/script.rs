//! `EVAL` and its cache. A script runs in the gateway, inside one transaction, and again after a
//! conflict. It never runs in a state machine, so it need not be deterministic.

#[cfg(feature = "scripts")]
mod lua;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hashlink::LruCache;
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{
    listing::{Cursors, Listing},
    reply::{Reply, err},
    request::{integer_arg, option},
    transaction::Transaction,
};
use crate::budget::{Account, Busy};

/// The maximum length of a script, in bytes.
const MAX_SCRIPT_BYTES: usize = 64 << 10;
/// The size of the scripts that a gateway remembers, in bytes. A client loads a forgotten one again.
const MAX_CACHE_BYTES: usize = 8 << 20;
/// The bytes that are counted for each remembered script, besides its source.
const CACHE_ENTRY_BYTES: usize = 256;
/// The time that the scripts of one block may take together. Steps do not bound it: one instruction
/// can copy megabytes, and a read can wait. It leaves time for the commit before the
/// [deadline](super::pipeline) of a write.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(3);

/// The scripts of a gateway.
pub(super) struct Scripts {
    cache: Mutex<Cache>,
}

/// A script with its arguments.
#[cfg_attr(not(feature = "scripts"), expect(dead_code))]
pub(super) struct Call {
    digest: String,
    source: Bytes,
    keys: Vec<Bytes>,
    args: Vec<Bytes>,
    is_read_only: bool,
    listing: Listing,
    cursors: Arc<Cursors>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self { cache: Mutex::new(Cache::new()) }
    }
}

impl Scripts {
    /// Checks and remembers a script, and returns its digest.
    pub(super) async fn load(&self, source: &Bytes, account: &Account) -> Result<String, Reply> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(err(format_args!("a script may have at most {MAX_SCRIPT_BYTES} bytes")));
        }

        let digest = sha1(source);
        if self.get(digest.as_bytes()).is_none() {
            // Lua's compiler can take a second.
            let text = source.clone();
            Self::on_thread(account, move || lua::compile(&text)).await??;
            self.cache.lock().insert(digest.clone(), source.clone());
        }
        Ok(digest)
    }

    /// Runs `work` on a thread for scripts, to its end even if the caller stops waiting.
    pub(super) async fn on_thread<T: Send + 'static>(
        account: &Account,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Busy> {
        let permit = account.script_permit().await?;
        let thread = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        let result = thread.await;
        Ok(result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())))
    }

    pub(super) fn get(&self, digest: &[u8]) -> Option<Bytes> {
        self.cache.lock().by_digest.get(&option(digest)).cloned()
    }

    pub(super) fn clear(&self) {
        *self.cache.lock() = Cache::new();
    }

    /// Parses `EVAL` or a variant. The script acts as the user, and in the database, of `listing`.
    pub(super) async fn parse(
        &self,
        args: &[Bytes],
        listing: Listing,
        cursors: Arc<Cursors>,
    ) -> Result<Call, Reply> {
        // The arguments are the name, the script or its digest, the number of keys, the keys, and
        // the script's other arguments.
        let key_count = usize::try_from(integer_arg(&args[2])?);
        let key_count = key_count.map_err(|_| err("Number of keys can't be negative"))?;
        let Some((keys, rest)) = args[3..].split_at_checked(key_count) else {
            return Err(err("Number of keys can't be greater than number of args"));
        };

        let name = option(&args[0]);
        let (digest, source) = if name.starts_with("evalsha") {
            let Some(source) = self.get(&args[1]) else {
                return Err(Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()));
            };
            (option(&args[1]), source)
        } else {
            let digest = self.load(&args[1], &listing.account).await?;
            (digest, args[1].clone())
        };

        Ok(Call {
            digest,
            source,
            keys: keys.to_vec(),
            args: rest.to_vec(),
            is_read_only: name.ends_with("_ro"),
            listing,
            cursors,
        })
    }
}

impl Call {
    /// Returns the keys that the script declares and may touch, as the store knows them.
    pub(super) fn declared_keys(&self) -> Vec<Bytes> {
        let Listing { user, db, .. } = &self.listing;
        let keys = self.keys.iter().filter(|key| user.covers(key));
        keys.filter_map(|key| db.unwrap_or_default().stored_key(key).ok()).collect()
    }

    /// Runs the script in `transaction`, and stops it at `deadline`. It blocks, so call it
    /// [on a thread](Scripts::on_thread).
    pub(super) fn run(
        &self,
        transaction: &mut Transaction,
        deadline: Instant,
    ) -> Result<Reply, txn2pc::Error> {
        lua::run(self, transaction, deadline)
    }
}

/// The sources of the scripts that were used last.
struct Cache {
    by_digest: LruCache<String, Bytes>,
    bytes: usize,
}

impl Cache {
    fn new() -> Self {
        Self { by_digest: LruCache::new_unbounded(), bytes: 0 }
    }

    fn insert(&mut self, digest: String, source: Bytes) {
        let bytes = CACHE_ENTRY_BYTES + source.len();
        if self.by_digest.insert(digest, source).is_none() {
            self.bytes += bytes;
        }
        while self.bytes > MAX_CACHE_BYTES
            && let Some((_, oldest)) = self.by_digest.remove_lru()
        {
            self.bytes -= CACHE_ENTRY_BYTES + oldest.len();
        }
    }
}

fn sha1(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

#[cfg(not(feature = "scripts"))]
mod lua {
    use super::{Call, Instant, Reply, Transaction, err};

    pub(super) fn compile(_: &[u8]) -> Result<(), Reply> {
        Err(err("this build has no scripts: build it with the cargo feature `scripts`"))
    }

    pub(super) fn run(_: &Call, _: &mut Transaction, _: Instant) -> Result<Reply, txn2pc::Error> {
        unreachable!("no script compiles")
    }
}
