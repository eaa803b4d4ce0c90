//! Lists a range of keys: merges one page from each group.

use super::{Client, ask_owners};
use crate::{Error, Page, Query, QueryResult, Scan, request::ShardQuery};

impl Client {
    /// Returns the first keys of a range in byte order. To list the whole range, repeat the call
    /// from [`Page::next`] until that is `None`.
    ///
    /// Each key's value, or its absence, was current at some moment of the call. **A listing is not
    /// a snapshot,** and may show part of a transaction.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn scan(&self, scan: Scan) -> Result<Page, Error> {
        let shards = self.shards_of_range(&scan.range).await?;

        let mut pages = Vec::new();
        let request = |shards: Vec<_>| ShardQuery {
            shards: shards.clone(),
            query: Query::Scan(shards, scan.clone()),
        };
        let on_reply = |_: &[_], reply| match reply {
            QueryResult::Page(page, moved) => {
                pages.push(page);
                Some(moved)
            }
            _ => None,
        };
        ask_owners(self.shardkv(), shards, request, on_reply).await?;
        Ok(scan.merge(pages))
    }
}
