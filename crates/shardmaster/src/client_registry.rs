//! Client ids and their expiry.
//!
//! A group stores a client's responses until the client closes their requests, which a crashed client
//! never does. Every id therefore expires after a fixed time, and a running client takes a new one
//! after half of that time. Ids are issued in order, so one number tells which have expired. A
//! group that has logged this number refuses all lower ids and drops their responses.
//!
//! Time is counted in ticks of the shardmaster's log: no id expires while the shardmaster is down.
//!
//! A shardmaster that is restored from a copy issues numbers again. The client's nonce keeps the
//! ids distinct, and the groups' reports move the counter past the numbers that they refuse. Every store
//! counts from 1, so the nonce also tells the ids of this store from those of another one.

use std::collections::VecDeque;

use paxosrsm::ClientId;
use serde::{Deserialize, Serialize};

/// The maximum number of ids that remain valid after a tick. Beyond it, the oldest expire early.
pub const MAX_CLIENTS: u64 = 131_072;
/// The lifetime of an id: 30 minutes, in ticks of 10 seconds.
pub const LIFETIME_TICKS: u32 = 180;

/// The most ids that a report can skip. It keeps the counter from overflowing.
const MAX_SKIPPED: u64 = 1 << 62;

/// The set of expired client ids, represented by its upper bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExpiredClients {
    /// All ids below this one have expired.
    pub below: ClientId,
}

impl ExpiredClients {
    /// Returns whether `client` has expired.
    #[must_use]
    pub fn contains(self, client: ClientId) -> bool {
        client < self.below
    }
}

/// Issues and expires client ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientRegistry {
    /// The number of issued ids, which is also the highest number in an id.
    issued: u64,
    /// The value of `issued` at each of the last [`LIFETIME_TICKS`] ticks.
    history: VecDeque<u64>,
    /// The number of expired ids.
    expired: u64,
    /// The nonces of the latest ids, the newest last: those that are valid, but at most [`MAX_CLIENTS`].
    nonces: VecDeque<u64>,
}

impl ClientRegistry {
    pub(crate) fn expired(&self) -> ExpiredClients {
        // Ids start at 1, so the bounds 0 and 1 both mean that none has expired. Use 0, which a new
        // group starts with, so that the group need not log an update.
        let below = if self.expired == 0 { 0 } else { self.expired + 1 };
        ExpiredClients { below: ClientId::lowest(below) }
    }

    pub(crate) fn valid_count(&self) -> u64 {
        self.issued - self.expired
    }

    pub(crate) fn register(&mut self, nonce: u64) -> ClientId {
        self.issued += 1;
        self.nonces.push_back(nonce);
        self.discard_old_nonces();
        ClientId { number: self.issued, nonce }
    }

    /// Returns whether this registry has issued `client`, and that id is still valid.
    pub(crate) fn is_valid(&self, client: ClientId) -> bool {
        // The newest id has age 0, and its nonce is the last one.
        let Some(age) = self.issued.checked_sub(client.number) else { return false };
        let Ok(age) = usize::try_from(age) else { return false };
        self.nonces.iter().nth_back(age) == Some(&client.nonce)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        (self.history.len() + self.nonces.len()) * size_of::<u64>()
    }

    fn discard_old_nonces(&mut self) {
        let kept = self.valid_count().min(MAX_CLIENTS) as usize;
        self.nonces.drain(..self.nonces.len().saturating_sub(kept));
    }

    /// Skips the ids that a group already refuses. This has an effect only after a restore.
    pub(crate) fn skip(&mut self, refused: ExpiredClients) {
        let count = refused.below.number.saturating_sub(1).min(MAX_SKIPPED);
        self.expired = self.expired.max(count);
        self.issued = self.issued.max(count);
        self.discard_old_nonces();
    }

    /// Expires the ids that have outlived [`LIFETIME_TICKS`], and the oldest beyond [`MAX_CLIENTS`].
    pub(crate) fn tick(&mut self) {
        let is_full = self.history.len() >= LIFETIME_TICKS as usize;
        let too_old = if is_full { self.history.pop_front().unwrap_or(0) } else { 0 };
        self.history.push_back(self.issued);

        self.expired = self.expired.max(too_old).max(self.issued.saturating_sub(MAX_CLIENTS));
        self.discard_old_nonces();
    }
}
