//! The history of a table's latest changes.

use std::collections::BTreeMap;

use table::{Scan, Table, Timestamp, Version, Write};

use crate::{b, put};

fn watched_table() -> Table {
    let mut table = Table::default();
    table.start_history();
    table
}

#[test]
fn version_outside_the_history_is_compacted() {
    let mut table = watched_table();
    for key in ["a", "b", "c"] {
        put(&mut table, key);
    }
    table.trim_history(table.history().expect("a history").bytes() - 1);
    let is_compacted = |table: &Table, after| table.changes_after(Version(after)).is_none();
    assert_eq!([0, 1, 3, 4].map(|after| is_compacted(&table, after)), [true, false, false, true]);
    table.skip_to(Version(100));
    assert_eq!([3, 100].map(|after| is_compacted(&table, after)), [true, false]);
}

#[test]
fn mirror_equals_the_table_whenever_it_was_listed() {
    let writes = [
        Write::Set { value: b("a"), deadline: None },
        Write::Append(b("b")),
        Write::Deadline(Some(Timestamp(9))),
        Write::Delete,
        Write::Append(b("c")),
        Write::Append(b("d")),
    ];
    let list = |table: &Table| -> BTreeMap<_, _> {
        Scan::new(table::KeyRange::default()).read([table]).entries.into_iter().collect()
    };

    let mut tables = vec![watched_table()];
    for write in &writes {
        let mut table = tables.last().expect("a table").clone();
        table.write(b"k", write);
        for (listed, earlier) in tables.iter().chain([&table]).enumerate() {
            for started in 0..=listed {
                let mut mirror = list(earlier);
                let changes = table.changes_after(Version(started as u64)).expect("a history");
                for change in changes {
                    change.clone().apply_to(&mut mirror);
                }
                assert_eq!(mirror, list(&table), "started at {started}, listed at {listed}");
            }
        }
        tables.push(table);
    }
}
