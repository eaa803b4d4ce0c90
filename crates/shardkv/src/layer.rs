//! How a higher layer builds on this one, which does not know it.
//!
//! - Its state machine wraps a [`Group`](crate::Group), and passes this layer's requests down. Its
//!   scheduler [does the same](paxosrsm::scheduler::Event::pass_down) with events. Its snapshot has the
//!   group's serde encoding.
//! - Its state of each shard is an [`Attachment`], which moves with the shard.
//! - Its requests implement [`Request`], so that the clerk routes and repeats them.
//!
//! The first byte of a request or reply is the number of its layer, and a request is answered in its
//! own layer's encoding. This crate's client and migrator therefore work with every wrapper. To hold
//! one of their requests back, a wrapper's leader answers [`Busy`](paxosrsm::RequestError::Busy).

use std::fmt::Debug;

use paxosrsm::{ClientId, memory::Overhead};
use serde::{Serialize, de::DeserializeOwned};
use shardmaster::ExpiredClients;

pub use crate::{
    clerk::{
        open_requests::{OpenRequest, OpenRequests},
        request::{Request, Route, Verdict},
    },
    client::{Environment, Runner},
    group::{OwnedShard, Phase, RetiredShard, space::fits_in_place},
    session::{ClosedRequests, MAX_OPEN_REQUESTS, RequestId, Session, SessionItem, ShardSessions},
    shard::{Shard, TableUpdate},
};

/// A hash map whose order depends only on its insertions and removals. It generates much less
/// machine code than a `BTreeMap`.
pub type Map<K, V> = indexmap::IndexMap<K, V, foldhash::fast::FixedState>;

/// The number of this layer. A wrapper takes the next one.
pub const LAYER: u8 = 0;

/// State of a higher layer that belongs to a shard and moves with it. `()` has none.
pub trait Attachment:
    Clone + Debug + Default + Eq + Serialize + DeserializeOwned + Send + 'static
{
    /// A part of the state, which fits into one command.
    type Item: Serialize + DeserializeOwned;

    /// Returns the state of a frozen shard in a fixed order, without the first `skip` items.
    fn items(&self, skip: usize) -> impl Iterator<Item = Self::Item>;

    /// Returns whether an item from another group can be installed in a shard with these keys.
    fn is_valid(item: &Self::Item, owns_key: &dyn Fn(&[u8]) -> bool) -> bool;

    /// Adds a valid item to the copy at the new owner.
    fn install(&mut self, item: Self::Item);

    /// Discards what only these requests of `client` needed.
    fn close_requests(&mut self, client: ClientId, closed: &ClosedRequests);

    /// Discards what only these clients needed. The group refuses them from now on.
    fn expire_clients(&mut self, expired: ExpiredClients);

    /// Returns an estimate of all its memory. It is called often, and must be fast.
    fn overhead(&self) -> Overhead;
}

impl Attachment for () {
    type Item = ();

    fn items(&self, _: usize) -> impl Iterator<Item = ()> {
        std::iter::empty()
    }

    fn is_valid((): &(), _: &dyn Fn(&[u8]) -> bool) -> bool {
        false
    }

    fn install(&mut self, (): ()) {}

    fn close_requests(&mut self, _: ClientId, _: &ClosedRequests) {}

    fn expire_clients(&mut self, _: ExpiredClients) {}

    fn overhead(&self) -> Overhead {
        Overhead::default()
    }
}

/// Implements [`Codec`](paxosrsm::Codec) for an enum of a layer's requests or replies.
///
/// The enum needs `#[serde(remote = "Self")]`. Serde then derives functions instead of its traits,
/// which would give the enum the default encoding.
///
/// A wrapper also names the variant that holds the lower layer's enum. That variant must be the last,
/// and have `#[serde(skip)]`. It keeps the lower layer's encoding, and gets `From` and `TryFrom`.
#[macro_export]
macro_rules! impl_layer_codec {
    ($layer:expr, $type:ty $(, $variant:ident($lower:ty))?) => {
        impl paxosrsm::Codec for $type {
            fn encode(&self, buf: &mut Vec<u8>) {
                type Message = $type;
                #[derive(serde::Serialize)]
                struct Own<'a>(#[serde(with = "Message")] &'a Message);
                $(if let Self::$variant(lower) = self {
                    return lower.encode(buf);
                })?
                paxosrsm::state_machine::encode(&($layer, Own(self)), buf);
            }

            fn decode(bytes: &bytes::Bytes) -> Option<Self> {
                type Message = $type;
                #[derive(serde::Deserialize)]
                struct Own(#[serde(with = "Message")] Message);
                $(if *bytes.first()? < $layer {
                    return <$lower>::decode(bytes).map(Self::$variant);
                })?
                paxosrsm::state_machine::decode(bytes.strip_prefix(&[$layer])?).map(|Own(own)| own)
            }
        }

        $(impl From<$lower> for $type {
            fn from(lower: $lower) -> Self {
                Self::$variant(lower)
            }
        }

        impl TryFrom<$type> for $lower {
            type Error = $type;

            fn try_from(message: $type) -> Result<Self, $type> {
                type Message = $type;
                if let Message::$variant(lower) = message { Ok(lower) } else { Err(message) }
            }
        })?
    };
}
