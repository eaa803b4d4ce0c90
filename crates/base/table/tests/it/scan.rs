//! Pages of one or several tables.

use table::{KeyRange, MAX_PAGE_BYTES, MAX_PAGE_KEYS, Page, Projection, Scan, Table, Write};

use crate::{b, put};

fn table_with(keys: &[&str]) -> Table {
    let mut table = Table::default();
    for key in keys {
        put(&mut table, key);
    }
    table
}

fn scan(start: &str, limit: usize) -> Scan {
    Scan { limit, ..Scan::new(KeyRange { start: b(start), end: None }) }
}

/// Returns the keys of a page, and after a `>` the key at which it continues.
fn text(page: &Page) -> String {
    let keys = page.entries.iter().map(|(key, _)| key.escape_ascii().to_string());
    let next = page.next.iter().map(|key| format!(">{}", key.escape_ascii()));
    keys.chain(next).collect::<Vec<_>>().join(" ")
}

#[test]
fn page_merges_tables_in_order_and_continues_at_the_next_key() {
    let tables = [table_with(&["0", "2"]), table_with(&["3", "1"])];
    assert_eq!(text(&scan("", 2).read(&tables)), "0 1 >2");
    assert_eq!(text(&scan("2", 2).read(&tables)), "2 3");
}

#[test]
fn merge_hands_out_no_key_beyond_an_unread_table() {
    let tables = [table_with(&["0a", "0b", "0c"]), table_with(&["1a"])];
    let pages = tables.map(|table| scan("", 2).read([&table]));
    assert_eq!(text(&scan("", usize::MAX).merge(pages.to_vec())), "0a 0b >0c");
    assert_eq!(text(&scan("", 1).merge(pages.to_vec())), "0a >0b");
}

/// Returns the number of entries in each page of a whole scan.
fn page_sizes(table: &Table, prefix: &str, projection: Projection) -> Vec<usize> {
    let page_at = |start| {
        let range = KeyRange { start, ..KeyRange::prefix(b(prefix)) };
        Scan { projection, ..Scan::new(range) }.read([table])
    };
    let pages =
        std::iter::successors(Some(page_at(b(prefix))), |page| page.next.clone().map(page_at));
    pages.take(table.len() + 1).map(|page| page.entries.len()).collect()
}

#[test]
fn scan_page_is_bounded_in_keys_and_bytes() {
    let mut table = Table::default();
    for n in 0..3 * MAX_PAGE_KEYS {
        put(&mut table, &format!("{}{n}", ["x", "y"][n % 2]));
    }
    assert_eq!(page_sizes(&table, "", Projection::Keys), [MAX_PAGE_KEYS; 3]);
    // Keys without the prefix do not count toward the limit.
    assert_eq!(page_sizes(&table, "y", Projection::Keys), [MAX_PAGE_KEYS, MAX_PAGE_KEYS / 2]);
    assert_eq!(page_sizes(&table, "z", Projection::Keys), [0]);

    // A client may send any limit.
    for (limit, size) in [(0, 1), (7, 7), (MAX_PAGE_KEYS + 1, MAX_PAGE_KEYS)] {
        let range = KeyRange::default();
        let projection = Projection::Keys;
        let page = Scan { range, limit, projection }.read([&table]);
        assert_eq!(page.entries.len(), size);
        assert!(page.entries.iter().all(|(_, entry)| entry.value.is_empty()));
    }

    // The page ends with the value that reaches the byte limit.
    let mut table = Table::default();
    for n in 0..4 {
        table.write(
            &[b'l', n],
            &Write::Set { value: vec![0; MAX_PAGE_BYTES / 2].into(), deadline: None },
        );
    }
    assert_eq!(page_sizes(&table, "l", Projection::Values), [2, 2]);
    assert_eq!(page_sizes(&table, "l", Projection::Keys), [4]);
}
