//! The copy-on-write map.

use std::cell::Cell;

use bytes::Bytes;
use indexmap::IndexMap;
use paxosrsm::{
    PagedMap,
    state_machine::{decode, encode},
};
use protocol::Rng;

fn key(number: u64) -> Bytes {
    number.to_string().into()
}

#[test]
fn behaves_like_index_map() {
    sim::seeds(2, |seed| {
        let mut rng = Rng::new(seed);
        let (mut map, mut model) = (PagedMap::default(), IndexMap::new());
        // The map grows over several buckets and directories, empties, and grows again.
        for insert_rate in [900, 600, 0, 900] {
            let (clone, model_clone) = (map.clone(), model.clone());
            for value in 0..10_000_u64 {
                let key = key(rng.below(8000));
                assert_eq!(map.get_mut(&key), model.get_mut(&key));
                if rng.chance(insert_rate) {
                    assert_eq!(map.insert(key.clone(), value), model.insert(key, value));
                } else if rng.chance(500) {
                    assert_eq!(map.swap_remove(&key), model.swap_remove(&key));
                } else {
                    assert_eq!(map.pop(), model.pop());
                }
                assert_eq!(map.get_index(value as usize), model.get_index(value as usize));
            }
            assert!(clone.iter().eq(&model_clone), "a write changed a clone");
            assert!(model_clone.iter().all(|(key, value)| clone.get(key) == Some(value)));
            let mut bytes = Vec::new();
            encode(&map, &mut bytes);
            let restored: PagedMap<u64> = decode(&bytes).unwrap();
            assert!(restored.iter().eq(&model), "a restored map has the original order");
        }
    });
}

thread_local!(static COPIES: Cell<usize> = const { Cell::new(0) });

/// A value that counts its clones in `COPIES`.
#[derive(Default)]
struct Counted;

impl Clone for Counted {
    fn clone(&self) -> Self {
        COPIES.set(COPIES.get() + 1);
        Self
    }
}

#[test]
fn clone_and_write_copy_at_most_two_pages() {
    let mut map = PagedMap::default();
    for number in 0..5000 {
        let _snapshot = map.clone();
        map.insert(key(number), Counted);
        if number % 3 == 0 {
            map.swap_remove(&key(number / 2));
        }
        assert!(COPIES.take() <= 16, "round {number} copied more than two pages of 8 entries");
    }
}
