//! `EVAL` and its cache. A script runs in the gateway, inside one transaction, and again after a
//! conflict. It never runs in a state machine, so it need not be deterministic.

#[cfg(feature = "scripts")]
mod lua;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use hashlink::LruCache;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use super::{
    listing::{Cursors, Listing},
    reply::{Reply, err},
    request::{integer_arg, option},
    transaction::Transaction,
};
use crate::shared::lock;

/// The maximum length of a script, in bytes.
const MAX_SCRIPT_BYTES: usize = 64 << 10;
/// The number of scripts that a gateway remembers. A client loads a forgotten one again.
const MAX_CACHED: usize = 1024;
/// The number of scripts that run at a time, each on a thread.
const MAX_RUNNING: usize = 32;
/// How long a script waits for a thread.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The scripts of a gateway.
pub(super) struct Scripts {
    by_digest: Mutex<LruCache<String, Bytes>>,
    threads: Semaphore,
}

/// A script with its arguments.
#[derive(Clone)]
#[cfg_attr(not(feature = "scripts"), expect(dead_code))]
pub(super) struct Call {
    digest: String,
    source: Bytes,
    keys: Vec<Bytes>,
    args: Vec<Bytes>,
    listing: Listing,
    scripts: Arc<Scripts>,
    cursors: Arc<Cursors>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            by_digest: Mutex::new(LruCache::new(MAX_CACHED)),
            threads: Semaphore::new(MAX_RUNNING),
        }
    }
}

impl Scripts {
    /// Checks and remembers a script, and returns its digest.
    pub(super) async fn load(&self, source: &Bytes) -> Result<String, Reply> {
        if source.len() > MAX_SCRIPT_BYTES {
            return Err(err(format_args!("a script may have at most {MAX_SCRIPT_BYTES} bytes")));
        }
        let digest = sha1(source);
        if self.get(digest.as_bytes()).is_none() {
            // Lua's compiler can take a second.
            let (_thread, text) = (self.thread().await?, source.clone());
            on_thread(move || lua::compile(&text)).await?;
            lock(&self.by_digest).insert(digest.clone(), source.clone());
        }
        Ok(digest)
    }

    async fn thread(&self) -> Result<SemaphorePermit<'_>, Reply> {
        let permit = timeout(MAX_WAIT, self.threads.acquire()).await.ok().and_then(Result::ok);
        let busy = || format!("TRYAGAIN not applied: {MAX_RUNNING} other scripts are running");
        permit.ok_or_else(|| Reply::Error(busy()))
    }

    pub(super) fn get(&self, digest: &[u8]) -> Option<Bytes> {
        lock(&self.by_digest).get(&option(digest)).cloned()
    }

    pub(super) fn clear(&self) {
        lock(&self.by_digest).clear();
    }

    /// Parses `EVAL` or `EVALSHA`. The script acts as the user, and in the database, of `listing`.
    pub(super) async fn parse(
        self: &Arc<Self>,
        args: &[Bytes],
        listing: Listing,
        cursors: Arc<Cursors>,
    ) -> Result<Call, Reply> {
        let key_count = usize::try_from(integer_arg(&args[2])?);
        let key_count = key_count.map_err(|_| err("Number of keys can't be negative"))?;
        let split = args[3..].split_at_checked(key_count);
        let (keys, rest) =
            split.ok_or_else(|| err("Number of keys can't be greater than number of args"))?;
        let digest =
            if option(&args[0]) == "eval" { self.load(&args[1]).await? } else { option(&args[1]) };
        let source = self.get(digest.as_bytes());
        let source = source
            .ok_or_else(|| Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()))?;
        let (keys, args, scripts) = (keys.to_vec(), rest.to_vec(), Arc::clone(self));
        Ok(Call { digest, source, keys, args, listing, scripts, cursors })
    }
}

impl Call {
    /// Runs the script in `transaction`, on another thread.
    pub(super) async fn run(
        &self,
        mut transaction: Transaction,
    ) -> Result<(Transaction, Reply), txn2pc::Error> {
        // The declared keys are read together, and any wait for their locks takes no thread.
        let Listing { user, db, .. } = &self.listing;
        let keys = self.keys.iter().filter(|key| user.covers(key));
        transaction
            .load(keys.flat_map(|key| db.unwrap_or_default().stored_key(key)).collect())
            .await?;
        let (_thread, call) = match self.scripts.thread().await {
            Ok(thread) => (thread, self.clone()),
            Err(busy) => return Ok((transaction, busy)),
        };
        on_thread(move || lua::run(&call, transaction)).await
    }
}

async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

fn sha1(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

#[cfg(not(feature = "scripts"))]
mod lua {
    use super::{Call, Reply, Transaction, err};

    pub(super) fn compile(_: &[u8]) -> Result<(), Reply> {
        Err(err("this build has no scripts: build it with the cargo feature `scripts`"))
    }

    pub(super) fn run(_: &Call, _: Transaction) -> Result<(Transaction, Reply), txn2pc::Error> {
        unreachable!("no script compiles")
    }
}
