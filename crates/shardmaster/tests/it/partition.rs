//! The mapping from keys to shards.

use std::collections::BTreeMap;

use shardmaster::{Scheme, ShardId};

#[test]
fn every_key_maps_to_existing_shard() {
    for scheme in [Scheme::HashTag, Scheme::FirstByte] {
        for shards in [1, 2, 7, 256, u16::MAX] {
            for key in (0..2000_u32).map(u32::to_le_bytes) {
                assert!(scheme.shard(&key, shards).0 < shards, "{scheme:?} {key:?} {shards}");
            }
        }
    }
}

/// Only the first `{...}` counts. If it is empty or not closed, the whole key is hashed.
#[test]
fn first_tag_is_hashed_unless_empty_or_unclosed() {
    for (key, tag) in [
        ("user/{7}/name", "7"),
        ("{7}", "7"),
        ("a{b{c}d}", "b{c"),
        ("{}x{7}", "{}x{7}"),
        ("{7", "{7"),
        ("7}", "7}"),
        ("", ""),
    ] {
        let expected = crc32c::crc32c(tag.as_bytes()) % u32::from(u16::MAX);
        assert_eq!(
            Scheme::HashTag.shard(key.as_bytes(), u16::MAX),
            ShardId(expected as u16),
            "{key}"
        );
    }
}

/// Existing data on disk depends on these values.
#[test]
fn key_to_shard_mapping_is_stable() {
    let shard = |scheme: Scheme, key: &str, shards| scheme.shard(key.as_bytes(), shards).0;
    let hashed_shard = |key| shard(Scheme::HashTag, key, 256);
    assert_eq!([hashed_shard("greeting"), hashed_shard("user/1"), hashed_shard("")], [232, 66, 0]);
    assert_eq!(hashed_shard("user/{ada}/name"), hashed_shard("{ada}"));
    assert_eq!(shard(Scheme::FirstByte, "a", 10), 7);
    assert_eq!(shard(Scheme::FirstByte, "", 10), 0);
}

#[test]
fn keys_are_spread_evenly() {
    let mut counts = BTreeMap::<ShardId, u64>::new();
    for number in 0..25_600 {
        let key = format!("key/{number}");
        *counts.entry(Scheme::HashTag.shard(key.as_bytes(), 256)).or_default() += 1;
    }
    assert_eq!(counts.len(), 256);
    assert!(counts.values().all(|count| (50..200).contains(count)), "{counts:?}");
}
