//! Golden bytes of a table. It is stored in snapshots, so they must not change.

use protocol::codec;
use table::{Table, Timestamp, Version, Write};

use crate::{b, put};

#[test]
fn encodings_match_golden_bytes() {
    let mut table = Table::default();
    put(&mut table, "d");
    table.skip_to(Version(300));
    table.start_history();
    table.write(b"d", &Write::Delete);
    table.write(b"k", &Write::Set { value: b("v"), deadline: Some(Timestamp(5)) });
    table.write(b"k", &Write::Append(b("w")));
    table.write(b"k", &Write::Deadline(Some(Timestamp(900))));
    let bytes = codec::encode(&table, u64::MAX).expect("the table encodes");
    assert_eq!(codec::decode(&bytes, u64::MAX).ok(), Some(table));
    let mut golden = simulator::Golden::new("tests/golden/formats.txt");
    golden.section("entries, their size, clock, last deletion, deadlines, history");
    golden.add("table", &bytes);
    golden.finish();
}
