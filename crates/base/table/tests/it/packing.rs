//! The packing of entries shows neither in their contents nor in the cost of appends.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::{Rng, codec};
use table::{Change, MAX_VALUE, Table, Timestamp, Write, entry_bytes};

use crate::b;

#[test]
fn values_of_all_sizes_match_a_plain_map_also_in_earlier_clones() {
    simulator::seeds(10, |seed| {
        let mut rng = Rng::new(seed);
        let mut table = Table::default();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();
        for step in 0..1000 {
            let key = Bytes::from(vec![b'k'; rng.below(60) as usize]);
            let size = rng.pick(&[0, 1, 512, 1024, 1025, 70_000]);
            let value = Bytes::from(vec![step as u8; size]);
            let deadline = rng.chance(500).then(|| Timestamp(rng.next_u64()));
            let write = match rng.below(4) {
                0 => Write::Delete,
                1 => Write::Deadline(deadline),
                2 if map.contains_key(&key) => Write::Append(value),
                _ => Write::Set { value, deadline },
            };
            table.write(&key, &write);
            Change { key: key.clone(), version: table.last_version(), write }.apply_to(&mut map);
            assert!(table.get(&key).as_ref() == map.get(&key), "step {step}");
            if step % 100 == 0 {
                clones.push((table.clone(), map.clone()));
            }
        }

        for (mut table, map) in clones {
            let encoded = codec::encode(&table, u64::MAX).unwrap();
            let decoded: Table = codec::decode(&encoded, u64::MAX).unwrap();
            assert!(table.iter_from(&[]).eq(map) && decoded == table);
            assert_eq!(decoded.memory_bytes(), table.memory_bytes());
            assert!(table.memory_bytes() >= table.bytes());

            let mut memory = 0;
            let mut snapshot = 0;
            for (key, entry) in table.iter_from(&[]) {
                let (in_memory, in_snapshot) = entry_bytes(&key, &entry);
                memory += in_memory;
                snapshot += in_snapshot;
            }
            assert_eq!(memory, table.memory_bytes());
            assert!((snapshot..snapshot + 16 * (table.len() + 1)).contains(&encoded.len()));

            table.free(usize::MAX);
            assert_eq!(table.memory_bytes(), 0);
        }
    });
}

#[test]
fn tables_that_differ_only_in_a_value_are_unequal() {
    let [first, second] = ["a", "b"].map(|value| {
        let mut table = Table::default();
        table.write(b"k", &Write::Set { value: b(value), deadline: None });
        table
    });
    assert_ne!(first, second);
}

#[test]
fn appends_between_reads_copy_each_byte_only_a_few_times() {
    let mut table = Table::default();
    let mut address = std::ptr::null();
    let mut copied_bytes = 0;
    for _ in 0..MAX_VALUE / 64 {
        table.write(b"k", &Write::Append(vec![0; 64].into()));
        let value = table.get(b"k").unwrap().value;
        if std::mem::replace(&mut address, value.as_ptr()) != value.as_ptr() {
            copied_bytes += value.len();
        }
    }
    assert!(copied_bytes < 8 * MAX_VALUE, "{copied_bytes} bytes were copied");
}

#[test]
fn damaged_encoding_is_refused_or_can_be_read() {
    let mut table = Table::default();
    table.write(b"a", &Write::Set { value: b(""), deadline: None });
    table.write(b"b", &Write::Set { value: vec![0; 2000].into(), deadline: Some(Timestamp(1)) });
    let intact = codec::encode(&table, u64::MAX).unwrap();
    for (index, bit) in (0..64).flat_map(|index| (0..8).map(move |bit| (index, bit))) {
        let mut damaged = intact.clone();
        damaged[index] ^= 1 << bit;
        if let Ok(table) = codec::decode::<Table>(&damaged, u64::MAX) {
            assert_eq!(table.iter_from(&[]).count(), table.len(), "bit {bit} of byte {index}");
        }
    }
}
