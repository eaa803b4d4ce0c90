//! The commands that go through many keys page by page. They are not atomic, and they see only the
//! keys that the user may touch.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use datastore::{KeyRange, Projection, Scan, Version};
use hashlink::LruCache;
use net::random_nonce;
use parking_lot::Mutex;
use txn2pc::MAX_PARTICIPANTS;

use super::{
    database::Database,
    glob::Glob,
    reply::{ITEM_OVERHEAD, MAX_REPLY_BYTES, Reply, err, syntax_error},
    request::{ARGUMENT_MEMORY, integer_arg, option},
};
use crate::{
    budget::Account,
    users::{Keys, Permissions},
};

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

impl Cursors {
    /// Returns the key at which `cursor` continues, if this gateway remembers the cursor.
    fn next_key(&self, cursor: u64) -> Option<Bytes> {
        self.0.lock().get(&cursor).cloned()
    }

    /// Returns a new cursor that continues at `next_key`. It is never 0, which ends a listing.
    fn add(&self, next_key: &[u8]) -> u64 {
        let cursor = random_nonce() % (CURSOR_END - 1) + 1;
        // A copy, so that the cursor does not keep the whole page in memory.
        self.0.lock().insert(cursor, Bytes::copy_from_slice(next_key));
        cursor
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
    /// Disjoint ranges in descending order, so that `pop` takes the next one.
    rest: Vec<KeyRange>,
}

/// The options of `SCAN`.
struct ScanOptions {
    pattern: Glob,
    /// The number of keys to look at. Fewer may match.
    count: usize,
    /// Whether `TYPE` is missing or `string`. No key has another type.
    wants_strings: bool,
}

impl ScanOptions {
    fn parse(args: &[Bytes]) -> Result<Self, Reply> {
        let mut options =
            Self { pattern: Glob::default(), count: DEFAULT_COUNT, wants_strings: true };
        for pair in args.chunks(2) {
            let [name, arg] = pair else { return Err(syntax_error()) };
            match option(name).as_str() {
                "match" => options.pattern = Glob::new(arg)?,
                "count" => match integer_arg(arg)? {
                    count @ 1.. => options.count = count as usize,
                    _ => return Err(syntax_error()),
                },
                "type" => options.wants_strings = option(arg) == "string",
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }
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
            // The only other such command is `DBSIZE`.
            _ => self.count().await,
        }
    }

    /// Executes `SCAN`: returns the next cursor, and the matching keys of one page.
    async fn scan(
        &self,
        cursor: &[u8],
        options: &[Bytes],
        cursors: &Cursors,
    ) -> Result<Reply, Error> {
        let cursor = str::from_utf8(cursor).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or_else(|| err("invalid cursor"))?;
        let ScanOptions { pattern, count, wants_strings } = ScanOptions::parse(options)?;

        let mut pages = self.pages(pattern)?;
        if !wants_strings {
            pages.rest.clear();
        }
        if cursor != 0 {
            let next_key = cursors.next_key(cursor).ok_or_else(|| {
                err("invalid cursor: it is of another node, or this one has forgotten it; begin \
                     again with 0, and keep to one connection")
            })?;
            for range in &mut pages.rest {
                if range.start < next_key {
                    range.start = next_key.clone();
                }
            }
        }
        let keys = pages.next(count.min(PAGE_KEYS)).await?.unwrap_or_default();

        let next_cursor = match pages.rest.last() {
            Some(next_range) => cursors.add(&next_range.start),
            None => 0,
        };
        let keys = Reply::Array(keys.iter().map(key_reply).collect());
        Ok(Reply::Array(vec![Reply::bulk(next_cursor.to_string()), keys]))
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
        let db = self.db.unwrap_or_default();
        let mut rest = Vec::new();
        for prefix in self.prefixes_to_read(pattern.prefix()).iter().rev() {
            rest.push(KeyRange::prefix(db.stored_key(prefix)?));
        }
        Ok(Pages { listing: self, pattern, rest })
    }

    /// Returns sorted prefixes of disjoint ranges, which have the user's keys that begin with
    /// `wanted`.
    fn prefixes_to_read(&self, wanted: Bytes) -> Vec<Bytes> {
        // A listing of all databases reads the whole store, and each page is filtered.
        let Keys::Under(own) = &self.user.keys else { return vec![wanted] };
        if self.db.is_none() || self.user.covers(&wanted) {
            return vec![wanted];
        }

        // Only the user's own ranges are read, or a cursor would reveal whether other keys exist.
        let own = own.iter().map(|prefix| Bytes::from(prefix.clone()));
        let mut prefixes: Vec<_> = own.filter(|prefix| prefix.starts_with(&wanted)).collect();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes
    }
}

impl Pages<'_> {
    /// Returns those of the next `limit` keys of the store that match, or `None` at the end.
    async fn next(&mut self, limit: usize) -> Result<Option<Vec<Bytes>>, Error> {
        let page = self.next_with_versions(limit).await?;
        Ok(page.map(|keys| keys.into_iter().map(|(key, _)| key).collect()))
    }

    pub(super) async fn next_with_versions(
        &mut self,
        limit: usize,
    ) -> Result<Option<Vec<(Bytes, Version)>>, Error> {
        let Listing { store, user, account, db, deadline } = self.listing;
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(err("the listing takes too long").into());
        }

        // A range is empty if a cursor has moved its start past its end.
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

        if let Some(next) = page.next {
            let start = match db {
                Some(db) => db.skip_others(next),
                None => next,
            };
            self.rest.push(KeyRange { start, end });
        }

        let mut keys = Vec::new();
        for (stored, entry) in page.entries {
            let (key_db, key) = Database::of(&stored);
            if db.is_none_or(|db| db == key_db) && user.covers(&key) && self.pattern.matches(&key) {
                keys.push((stored, entry.version));
            }
            account.pace(key.len()).await;
        }
        Ok(Some(keys))
    }
}

/// Returns a key as its client knows it. It is a copy, so that it does not keep its page in memory.
fn key_reply(stored: &Bytes) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(&Database::client_key(stored)))
}
