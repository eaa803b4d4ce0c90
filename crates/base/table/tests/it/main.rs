//! Tests of the table.

// Versions, sizes and deadlines
mod writes;

// The layout in memory
mod packing;

// Listing
mod scan;

// The latest changes
mod history;

// Byte formats
mod golden;

use bytes::Bytes;
use table::{Table, Write};

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(table: &mut Table, key: &str) {
    table.write(key.as_bytes(), &Write::Set { value: b("v"), deadline: None });
}
