//! What the fuzz targets share: seeds, inputs of several parts, and round trips.

pub mod server;

use std::{any::type_name, fs, path::Path};

use bytes::Bytes;
use paxosrsm::{Codec, StateMachine};

/// The folder of this package. The targets run in the root of the repository.
const FUZZ_DIR: &str = "tests/fuzz";

/// Separates the parts of an input. Unlike a length, it stays valid when a mutation inserts bytes.
pub const SEPARATOR: &[u8] = b"\n--\n";

/// Splits `input` at each [`SEPARATOR`].
pub fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(end) = memchr::memmem::find(input, SEPARATOR) {
        parts.push(&input[..end]);
        input = &input[end + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// Mutates like libFuzzer, but sometimes replaces an integer of [`protocol::codec`] with an extreme one.
/// libFuzzer rarely does that, because such integers differ in length.
pub fn mutate(data: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
    const ONE_IN: usize = 4;
    const EXTREMES: [u64; 8] = [0, 1, 2, 0xffff, 0xffff_ffff, 1 << 63, u64::MAX - 1, u64::MAX];

    let mut rng = protocol::Rng::new(seed.into());
    let mut below = |end: usize| rng.next_u64() as usize % end;
    let (before, mut after) = data[..size].split_at(below(size + 1));
    if below(ONE_IN) > 0 || protocol::codec::decode_prefix::<u64>(&mut after).is_err() {
        return libfuzzer_sys::fuzzer_mutate(data, size, max_size);
    }

    let mutated = [before, &EXTREMES[below(EXTREMES.len())].to_bytes(), after].concat();
    let size = mutated.len().min(max_size);
    data[..size].copy_from_slice(&mutated[..size]);
    size
}

/// Adds `inputs` to the corpus of `target`. libFuzzer reads it after the target's `init`.
pub fn seed(target: &str, inputs: impl IntoIterator<Item: AsRef<[u8]>>) {
    let corpus = Path::new(FUZZ_DIR).join("corpus").join(target);
    fs::create_dir_all(&corpus).unwrap();
    for (index, input) in inputs.into_iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), input).unwrap();
    }
}

/// Returns the golden bytes of the crate `layer` whose names contain `name`.
pub fn golden(layer: &str, name: &str) -> Vec<Vec<u8>> {
    let parents = ["crates", "crates/base", "crates/store"];
    let read_dir = |parent| fs::read_dir(format!("{parent}/{layer}/tests/golden")).ok();
    let dir = parents.into_iter().find_map(read_dir).unwrap();
    let mut files: Vec<_> = dir.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let text: String = files.iter().flat_map(fs::read_to_string).collect();

    let decode = |word: &str| {
        let (digits, count) = word.split_once('*').unwrap_or((word, "1"));
        hex::decode(digits).unwrap().repeat(count.parse().unwrap())
    };
    let mut found = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if let Some((label, words)) = line.rsplit_once(": ")
            && label.contains(name)
        {
            found.push(words.split(' ').flat_map(decode).collect());
        }
    }
    assert!(!found.is_empty(), "{layer} has no golden bytes named `{name}`");
    found
}

/// Decodes `bytes`. If they are valid, checks that the value survives another encoding.
pub fn round_trip<T: Codec>(bytes: &Bytes) -> Option<T> {
    let value = T::decode(bytes)?;
    let encoded = value.to_bytes();
    assert_eq!(
        T::decode(&encoded).map(|again| again.to_bytes()),
        Some(encoded),
        "{}",
        type_name::<T>()
    );
    Some(value)
}

/// Checks that `machine` can be restored from its snapshot, and then writes the same one.
pub fn snapshot_round_trip<M: StateMachine>(machine: &M) {
    let snapshot = Bytes::from(machine.snapshot().into_bytes());
    let restored = paxosrsm::state_machine::restore::<M>(&snapshot)
        .expect("a state machine reads its own snapshot");
    assert!(restored.snapshot().into_bytes() == snapshot, "{} has changed", type_name::<M>());
}
