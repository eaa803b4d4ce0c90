//! The simplest machine that shows every mistake: it writes down what it is told.

use bytes::Bytes;

use crate::machine::{Image, StateMachine, read, write};

/// A machine that writes down what it is told: its state is the history of its commands. Every
/// response and answer is the number of commands so far.
#[derive(Debug, Default)]
pub struct Tape(pub Vec<Bytes>);

impl StateMachine for Tape {
    type Command = Bytes;
    type Response = u64;
    type Query = Bytes;
    type Answer = u64;
    type Usher = ();

    fn apply(&mut self, text: Bytes) -> u64 {
        self.0.push(text);
        self.0.len() as u64
    }

    fn query(&self, _: Bytes) -> u64 {
        self.0.len() as u64
    }

    fn freeze(&self) -> Image {
        let mut image = Vec::new();
        write(&self.0, &mut image);
        Image::new(|| image)
    }

    fn restore(image: &Bytes) -> Option<Self> {
        read(image).map(Self)
    }
}
