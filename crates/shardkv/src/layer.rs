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

pub use crate::{
    attachment::Attachment,
    clerk::{
        open_requests::{OpenRequest, OpenRequests},
        request::{ReplyKind, Request, Route},
    },
    client::{Environment, ReplicaAddr, Runner},
    command::LAYER,
    group::{Fate, FormerEntry, FormerShard, OwnedShard, Phase},
    hash_map::Map,
    production::{accounted::Accounted, space::fits_in_place},
    session::{ClosedRequests, MAX_OPEN_REQUESTS, RequestId, Session, SessionItem, ShardSessions},
    shard::{Shard, TableUpdate},
};

/// Implements [`Codec`](paxosrsm::Codec) for an enum of a layer's requests or replies.
///
/// The enum must be `Clone`, and needs `#[serde(remote = "Self")]`. Serde then derives functions instead of its traits,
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

            fn duplicate(&self, _: &bytes::Bytes) -> Self {
                self.clone()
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
