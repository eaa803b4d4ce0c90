//! What a write does to versions, sizes and deadlines.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use protocol::Rng;
use table::{Entry, Expiry, Table, Timestamp, Version, Write};

use crate::{b, put};

#[test]
fn each_change_takes_the_next_version() {
    let mut table = Table::default();
    put(&mut table, "k");
    assert!(table.write(b"k", &Write::Delete));
    for write in [Write::Delete, Write::Deadline(None)] {
        assert!(!table.write(b"k", &write), "{write:?} of an absent key is no change");
    }
    put(&mut table, "k");
    assert_eq!(table.get(b"k").map(|entry| entry.version), Some(Version(3)));
    assert_eq!((table.last_version(), table.last_deletion()), (Version(3), Version(2)));
}

#[test]
fn skipping_never_lowers_the_last_version() {
    let mut table = Table::default();
    table.skip_to(Version(100));
    table.skip_to(Version(5));
    put(&mut table, "k");
    assert_eq!(table.last_version(), Version(101));
}

#[test]
fn key_expires_at_its_latest_deadline() {
    let mut table = Table::default();
    for key in [b"a", b"b", b"c", b"d", b"e", b"f"] {
        table.write(key, &Write::Set { value: b("v"), deadline: Some(Timestamp(20)) });
    }
    let expire = |expiry: Expiry| Write::Deadline(expiry.deadline(Timestamp(15)));
    table.write(b"a", &expire(Expiry::In(Duration::from_micros(15))));
    table.write(b"b", &Write::Append(b("+")));
    table.write(b"c", &expire(Expiry::At(Timestamp(25))));
    table.write(b"d", &expire(Expiry::Never));
    table.write(b"e", &Write::Delete);
    put(&mut table, "f");
    let expected = [(20, "b"), (25, "c"), (30, "a")].map(|(time, key)| (Timestamp(time), b(key)));
    assert_eq!(table.deadlines().cloned().collect::<Vec<_>>(), expected);
}

fn counted_bytes(table: &Table) -> usize {
    table.iter_from(&[]).map(|(key, entry)| key.len() + entry.value.len()).sum()
}

#[test]
fn size_and_deadlines_stay_exact_under_writes_installs_and_frees() {
    simulator::seeds(20, |seed| {
        let mut rng = Rng::new(seed);
        let mut table = Table::default();
        for step in 0..1000 {
            let key = Bytes::from(vec![b'x'; rng.below(8) as usize]);
            let value = Bytes::from(vec![b'x'; rng.below(8) as usize]);
            let deadline = rng.chance(500).then(|| Timestamp(rng.below(3)));
            match rng.below(7) {
                0 => {
                    table.write(&key, &Write::Set { value, deadline });
                }
                1 => {
                    table.write(&key, &Write::Append(value));
                }
                2 => {
                    table.write(&key, &Write::Deadline(deadline));
                }
                3 => {
                    table.write(&key, &Write::Delete);
                }
                4 => table.install(key, Some(Entry { value, version: Version(step), deadline })),
                5 => table.install(key, None),
                _ => {
                    let before = counted_bytes(&table);
                    let freed = table.free(rng.below(3) as usize);
                    assert_eq!(freed as usize, before - counted_bytes(&table), "step {step}");
                }
            }

            assert_eq!(table.bytes(), counted_bytes(&table), "step {step}");
            let index_entry = |(key, entry): (Bytes, Entry)| Some((entry.deadline?, key));
            let expected: BTreeSet<_> = table.iter_from(&[]).filter_map(index_entry).collect();
            assert!(table.deadlines().eq(&expected), "step {step}");
        }
    });
}
