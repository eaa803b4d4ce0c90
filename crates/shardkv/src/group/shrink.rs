//! Frees what deleting keys does not, when space runs short: the change histories, and the values that
//! are kept for retried requests.

use kvpaxos::History;

use super::Group;
use crate::{Response, Shard};

impl Group {
    /// Returns whether [`shrink`](Self::shrink) would free anything.
    pub(crate) fn can_shrink(&self, max_bytes: u64) -> bool {
        !self.is_paused()
            && [history_bytes, read_bytes].into_iter().any(|it| self.cap(it, max_bytes).is_some())
    }

    /// Shrinks each kind of data to `max_bytes`, at the cost of the shards that have the most.
    pub(crate) fn shrink(&mut self, max_bytes: u64) -> Response {
        let caps = [history_bytes, read_bytes].map(|size| self.cap(size, max_bytes));
        let [history_cap, read_cap] = caps.map(|cap| cap.unwrap_or(usize::MAX));
        for owned in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
            self.freed_bytes += owned.shard.table.trim_history(history_cap) as u64;
            self.freed_bytes += owned.shard.sessions.trim_reads(read_cap) as u64;
        }
        Response::Ok
    }

    /// Returns the `size` to which each served shard must be cut, if all together exceed `max_bytes`.
    fn cap(&self, size: fn(&Shard) -> usize, max_bytes: u64) -> Option<usize> {
        let mut sizes = Vec::from_iter(self.served_shards().map(|(_, shard)| size(shard) as u64));
        sizes.sort_unstable();
        let mut rest = max_bytes;
        for (index, bytes) in sizes.iter().enumerate() {
            let share = rest / (sizes.len() - index) as u64;
            if *bytes > share {
                return Some(share as usize);
            }
            rest -= bytes;
        }
        None
    }
}

fn history_bytes(shard: &Shard) -> usize {
    shard.table.history().map_or(0, History::bytes)
}

fn read_bytes(shard: &Shard) -> usize {
    shard.sessions.read_bytes()
}
