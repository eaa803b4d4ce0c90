//! The commands that go through many keys page by page. They are not atomic, and they see only the
//! keys that the user may touch.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use bytes::Bytes;
use datastore::{KeyRange, Projection, Scan};
use hashlink::LruCache;
use net::random_nonce;
use txn2pc::MAX_PARTICIPANTS;

use super::{
    database::Database,
    glob::Glob,
    reply::{ITEM_OVERHEAD, MAX_REPLY_BYTES, Reply, err, syntax_error},
    request::{ARGUMENT_MEMORY, integer_arg, option},
};
use crate::{budget::Account, mutex::lock, users::Permissions};

/// The number of `SCAN` cursors that a gateway remembers.
const MAX_CURSORS: usize = 16_384;
/// Cursors stay below this, so that JavaScript can hold them in a number.
const CURSOR_END: u64 = 1 << 53;
/// The keys in a page, unless `COUNT` asks for fewer. One transaction can delete so many.
pub(super) const PAGE_KEYS: usize = MAX_PARTICIPANTS;
/// The keys in a page of `SCAN` without `COUNT`.
const DEFAULT_COUNT: usize = 10;

/// The key at which each `SCAN` cursor continues.
pub(super) struct Cursors(Mutex<LruCache<u64, Bytes>>);

impl Default for Cursors {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_CURSORS)))
    }
}

/// The reason why a listing has failed.
pub(super) enum Error {
    Refused(Reply),
    Store(datastore::Error),
}

impl From<Reply> for Error {
    fn from(reply: Reply) -> Self {
        Self::Refused(reply)
    }
}

/// The keys that a client can list.
#[derive(Clone)]
pub(super) struct Listing {
    pub(super) store: datastore::Client,
    pub(super) user: Arc<Permissions>,
    pub(super) account: Arc<Account>,
    /// `None` stands for all databases.
    pub(super) db: Option<Database>,
    /// The time after which no further page is read.
    pub(super) deadline: Option<Instant>,
}

/// The keys of a listing that have not been read yet.
pub(super) struct Pages<'a> {
    listing: &'a Listing,
    pattern: Glob,
    /// Disjoint ranges, the first one last.
    rest: Vec<KeyRange>,
}

impl Listing {
    /// Executes a command that only reads.
    pub(super) async fn read(
        &self,
        name: &str,
        args: &[Bytes],
        cursors: &Cursors,
    ) -> Result<Reply, Error> {
        match name {
            "scan" => self.scan(&args[1], &args[2..], cursors).await,
            "keys" => self.keys(Glob::new(&args[1])?).await,
            "randomkey" => self.random_key().await,
            _ => self.count().await,
        }
    }

    async fn scan(
        &self,
        cursor: &[u8],
        options: &[Bytes],
        cursors: &Cursors,
    ) -> Result<Reply, Error> {
        let cursor = str::from_utf8(cursor).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or_else(|| err("invalid cursor"))?;
        let mut pattern = Glob::default();
        let mut count = DEFAULT_COUNT;
        let mut wants_strings = true;
        for pair in options.chunks(2) {
            match (option(&pair[0]).as_str(), pair.get(1)) {
                ("match", Some(arg)) => pattern = Glob::new(arg)?,
                ("count", Some(arg)) if integer_arg(arg)? > 0 => count = integer_arg(arg)? as usize,
                ("type", Some(arg)) => wants_strings = option(arg) == "string",
                _ => return Err(syntax_error().into()),
            }
        }
        let mut pages = self.pages(pattern)?;
        pages.rest.retain(|_| wants_strings);
        // With an unknown cursor the listing begins again. `SCAN` may repeat keys.
        if let Some(next) = lock(&cursors.0).get(&cursor).cloned().as_ref() {
            for range in &mut pages.rest {
                range.start = next.max(&range.start).clone();
            }
        }
        let keys = pages.next(count.min(PAGE_KEYS)).await?.unwrap_or_default();
        let cursor = pages.rest.last().map_or(0, |rest| {
            let cursor = random_nonce() % (CURSOR_END - 1) + 1;
            // A copy, so that the cursor does not keep the whole page in memory.
            lock(&cursors.0).insert(cursor, Bytes::copy_from_slice(&rest.start));
            cursor
        });
        let keys = Reply::Array(keys.iter().map(key_reply).collect());
        Ok(Reply::Array(vec![Reply::bulk(cursor.to_string()), keys]))
    }

    async fn keys(&self, pattern: Glob) -> Result<Reply, Error> {
        let mut pages = self.pages(pattern)?;
        let mut all = Vec::new();
        let mut bytes = 0;
        let mut charge = self.account.charge(0);
        while let Some(keys) = pages.next(PAGE_KEYS).await? {
            bytes += keys.iter().map(|key| key.len() + ITEM_OVERHEAD).sum::<usize>();
            if bytes > MAX_REPLY_BYTES {
                return Err(err("too many keys match for one reply: use SCAN").into());
            }
            all.extend(keys.iter().map(key_reply));
            charge.set(bytes + ITEM_OVERHEAD * all.capacity());
        }
        Ok(Reply::Array(all))
    }

    /// Returns a random one of the first keys. The store cannot find the n-th key.
    async fn random_key(&self) -> Result<Reply, Error> {
        let mut pages = self.pages(Glob::default())?;
        while let Some(keys) = pages.next(PAGE_KEYS).await? {
            if !keys.is_empty() {
                return Ok(key_reply(&keys[random_nonce() as usize % keys.len()]));
            }
        }
        Ok(Reply::Nil)
    }

    async fn count(&self) -> Result<Reply, Error> {
        let mut pages = self.pages(Glob::default())?;
        let mut count = 0;
        while let Some(keys) = pages.next(PAGE_KEYS).await? {
            count += keys.len();
        }
        Ok(Reply::count(count))
    }

    /// Begins to list the keys that match `pattern`.
    pub(super) fn pages(&self, pattern: Glob) -> Result<Pages<'_>, Reply> {
        // Only the user's own ranges are read, or a cursor would reveal whether other keys exist.
        let mut prefixes = vec![pattern.prefix()];
        if self.db.is_some() && !self.user.covers(&prefixes[0]) {
            let own = self.user.prefixes.iter().map(|prefix| Bytes::from(prefix.clone()));
            prefixes = own.filter(|prefix| prefix.starts_with(&prefixes[0])).collect();
            prefixes.sort();
            prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        }
        let stored = prefixes.iter().rev().map(|it| self.db.unwrap_or_default().stored_key(it));
        let rest = stored.map(|prefix| prefix.map(KeyRange::prefix)).collect::<Result<_, _>>()?;
        Ok(Pages { listing: self, pattern, rest })
    }
}

impl Pages<'_> {
    /// Returns those of the next `limit` keys of the store that match, or `None` at the end.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Option<Vec<Bytes>>, Error> {
        let Listing { store, user, account, db, deadline } = self.listing;
        if deadline.is_some_and(|it| Instant::now() > it) {
            return Err(err("the listing takes too long").into());
        }
        self.rest.retain(|range| range.contains(&range.start));
        let Some(range) = self.rest.pop() else { return Ok(None) };
        let end = range.end.clone();
        let scan = Scan { range, limit, projection: Projection::Keys };
        let permit = account.store_permit(limit, 0).await.map_err(Reply::from)?;
        let shards = Box::pin(store.shards_of_range(&scan.range)).await.map_err(Error::Store)?;
        account.outages().check_page(&scan.range, &shards).map_err(Error::Store)?;
        let page = Box::pin(store.scan(scan)).await.map_err(Error::Store)?;
        drop(permit);
        let _charge =
            account.charge(page.entries.iter().map(|(key, _)| key.len() + ARGUMENT_MEMORY).sum());
        let next = page.next.map(|next| db.map_or(next.clone(), |db| db.skip_others(next)));
        self.rest.extend(next.map(|start| KeyRange { start, end }));
        let mut keys = Vec::new();
        for (stored, _) in page.entries {
            let (its_db, key) = Database::of(&stored);
            if db.is_none_or(|db| db == its_db) && user.covers(&key) && self.pattern.matches(&key) {
                keys.push(stored);
            }
            account.pace(key.len()).await;
        }
        Ok(Some(keys))
    }
}

/// Returns a key as its client knows it. It is a copy, so that it does not keep its page in memory.
fn key_reply(stored: &Bytes) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(&Database::of(stored).1))
}
