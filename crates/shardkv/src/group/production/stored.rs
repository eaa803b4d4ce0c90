//! How a snapshot has the reservation of an incoming shard.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shardmaster::{ConfigNum, Gid};

use crate::{
    group::{self, OwnedShard},
    shard::Shard,
    transfer::TransferCursor,
};

/// A [`group::Phase`] with the shard's reservation. A snapshot without reservations has the format of cluster version 1.
#[derive(Serialize, Deserialize)]
enum Phase {
    Serving,
    Outgoing { to: Gid, config: ConfigNum },
    Incoming { config: ConfigNum, cursor: TransferCursor },
    Reserved { config: ConfigNum, cursor: TransferCursor, bytes: u64 },
}

impl<A: Serialize> Serialize for OwnedShard<A> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let phase = match (self.phase.clone(), self.shard.reserved_bytes) {
            (group::Phase::Serving, _) => Phase::Serving,
            (group::Phase::Outgoing { to, config }, _) => Phase::Outgoing { to, config },
            (group::Phase::Incoming { config, cursor }, 0) => Phase::Incoming { config, cursor },
            (group::Phase::Incoming { config, cursor }, bytes) => {
                Phase::Reserved { config, cursor, bytes }
            }
        };
        (phase, &self.shard).serialize(output)
    }
}

impl<'de, A: Deserialize<'de>> Deserialize<'de> for OwnedShard<A> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let (phase, mut shard) = <(Phase, Shard<A>)>::deserialize(input)?;
        let phase = match phase {
            Phase::Serving => group::Phase::Serving,
            Phase::Outgoing { to, config } => group::Phase::Outgoing { to, config },
            Phase::Incoming { config, cursor } => group::Phase::Incoming { config, cursor },
            Phase::Reserved { config, cursor, bytes } => {
                shard.reserved_bytes = bytes;
                group::Phase::Incoming { config, cursor }
            }
        };
        Ok(Self { phase, shard })
    }
}
