//! Unit tests of the private data structures.

mod sessions;
mod state;
mod stream;

fn b(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}
