//! The 16 databases, as ranges of the store's keys.

use bytes::Bytes;
use datastore::MAX_KEY;

use super::{
    reply::{Reply, err},
    request::integer_arg,
};

/// The number of databases.
const COUNT: u8 = 16;
/// The start of the keys of databases 1 to 15. It is not valid UTF-8, so no text begins with it.
const MARK: [u8; 2] = [0xFF, b'd'];

/// A database. Number 0 is the store's own key space, and number n has the prefix `FF 64 n`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Database(pub(super) u8);

impl Database {
    pub(super) fn parse(arg: &[u8]) -> Result<Self, Reply> {
        let Ok(number) = i32::try_from(integer_arg(arg)?) else {
            // The grammar of this message is that of Redis.
            return Err(err(format_args!(
                "value is out of range, value must between {} and {}",
                i32::MIN,
                i32::MAX
            )));
        };
        match u8::try_from(number) {
            Ok(number @ 0..COUNT) => Ok(Self(number)),
            _ => Err(err("DB index is out of range")),
        }
    }

    /// Returns the key under which the store keeps `key` of this database.
    pub(super) fn stored_key(self, key: &Bytes) -> Result<Bytes, Reply> {
        let stored = match self.0 {
            0 if Self::of(key).0 != self => {
                return Err(err(
                    "a key that begins with the bytes FF 64 01 to FF 64 0F would lie in another \
                     database: put a prefix before binary keys, or SELECT another database",
                ));
            }
            0 => key.clone(),
            number => [&MARK[..], &[number], key].concat().into(),
        };
        if stored.len() > MAX_KEY {
            return Err(err(format_args!("a key may have at most {MAX_KEY} bytes")));
        }
        Ok(stored)
    }

    /// Returns the database of a key of the store, and the key that its clients see.
    pub(super) fn of(stored: &Bytes) -> (Self, Bytes) {
        match stored.strip_prefix(&MARK) {
            Some([number @ 1..COUNT, key @ ..]) => (Self(*number), stored.slice_ref(key)),
            _ => (Self(0), stored.clone()),
        }
    }

    /// Returns a key of the store as its clients see it, without the prefix of its database.
    pub(super) fn client_key(stored: &Bytes) -> Bytes {
        let (_, key) = Self::of(stored);
        key
    }

    /// Returns the first key of this database from `stored` on. Only database 0 has a gap, in which
    /// the other databases lie.
    pub(super) fn skip_others(self, stored: Bytes) -> Bytes {
        let (db, _) = Self::of(&stored);
        if db == self { stored } else { [&MARK[..], &[COUNT]].concat().into() }
    }
}
