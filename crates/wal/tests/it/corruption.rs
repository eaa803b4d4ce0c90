//! Random corruption: the log recovers everything, fails to open, or drops only final records that
//! no intact header proves durable.

use protocol::Rng;
use wal::format::FRAME_HEADER_LEN;
use wal::internals::SECTOR_LEN;
use wal::internals::read_records;
use wal::{Disk, Integrity, directory::DiskIdentity, internals::verify};

use super::sample_logs::{Files, SHAPES, SampleLog};
use super::{tiny_config, try_open_sim};

/// Opening a log is slower than reading it, so only one trial in this many does both.
const REOPEN_INTERVAL: usize = 50;

/// How far a trial goes with a corrupted log.
#[derive(Clone, Copy, PartialEq)]
enum Depth {
    Read,
    ReadAndReopen,
}

impl Depth {
    fn of_trial(number: usize) -> Self {
        if number.is_multiple_of(REOPEN_INTERVAL) { Self::ReadAndReopen } else { Self::Read }
    }
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Identical,
    TornTail,
    Rejected,
}

#[test]
fn random_corruption_is_harmless_or_detected() {
    let outcomes = simulator::seeds(2 * SHAPES.len() as u64, |seed| {
        let shape = SHAPES[seed as usize % SHAPES.len()];
        let sample = SampleLog::new(shape, seed);
        let mut rng = Rng::new(seed);
        let trials = if simulator::is_soak() { 2500 } else { 500 };
        let trial = |number| {
            recover(&sample, &corrupt_randomly(&sample.files, &mut rng), Depth::of_trial(number))
        };
        (0..trials).map(trial).collect::<Vec<_>>()
    });

    for expected in [Outcome::Identical, Outcome::TornTail, Outcome::Rejected] {
        let count = outcomes.iter().flatten().filter(|outcome| **outcome == expected).count();
        let min_count = if simulator::is_soak() { 1000 } else { 10 };
        let choice = format!("random corruption often has the outcome {expected:?}");
        simulator::assert_choice(simulator::has_few_seeds() || count > min_count, &choice);
    }
}

#[test]
fn bit_flip_in_any_byte_is_harmless_or_detected() {
    let stride = if simulator::is_soak() { 1 } else { 101 };
    for sample in SHAPES.map(|shape| SampleLog::new(shape, 1)) {
        for (name, bytes) in &sample.files {
            for offset in (0..bytes.len()).step_by(stride) {
                let mut bytes = bytes.clone();
                bytes[offset] ^= 1 << (offset % 8);
                recover(&sample, &Files::from([(name.clone(), bytes)]), Depth::of_trial(offset));
            }
        }
    }
}

/// Returns corrupted copies of one or two files, imitating common disk faults.
fn corrupt_randomly(files: &Files, rng: &mut Rng) -> Files {
    let mut below = |bound: usize| rng.below(bound as u64) as usize;
    let mut pick = || files.iter().nth(below(files.len())).expect("index in range");
    let (name, original) = pick();
    let (other_name, other) = pick();

    // Pick a place to damage, and a chunk of the other file that a misdirected write may put there.
    let offset = below(original.len());
    let other_offset = below(other.len());
    let unit = [1, 8, SECTOR_LEN, SECTOR_LEN][below(4)];
    let start = offset / unit * unit;
    let chunk = other[other_offset / unit * unit..].iter().take(unit * (1 + below(4)));

    let mut corrupted = Files::new();
    let bytes = corrupted.entry(name.clone()).or_insert(original.clone());
    match below(8) {
        // Two wrong bytes.
        0 => {
            bytes[offset] ^= 1 + below(255) as u8;
            let other = corrupted.entry(other_name.clone()).or_insert(other.clone());
            other[other_offset] ^= 1 + below(255) as u8;
        }
        1 => bytes.truncate(offset),
        // A range of zeros or ones.
        2 | 3 => {
            let length = [1, 8, FRAME_HEADER_LEN, SECTOR_LEN, 2 * SECTOR_LEN, 4096][below(6)];
            bytes[start..original.len().min(start + length)].fill([0, 0xFF][below(2)]);
        }
        // Two swapped sectors.
        4 => {
            let sectors = (original.len() / SECTOR_LEN).max(1);
            let first = SECTOR_LEN * below(sectors);
            let second = SECTOR_LEN * below(sectors);
            for byte in 0..SECTOR_LEN.min(original.len()) {
                bytes.swap(first + byte, second + byte);
            }
        }
        // A misdirected write, within the file or past its end.
        5 | 6 => {
            for (byte, new) in bytes[start..].iter_mut().zip(chunk) {
                *byte = *new;
            }
        }
        _ => bytes.extend(chunk),
    }
    corrupted
}

fn describe_damage(old: &[u8], new: &[u8]) -> String {
    let mut changed = (0..old.len().max(new.len())).filter(|at| old.get(*at) != new.get(*at));
    let Some(first) = changed.next() else { return "stays intact".to_owned() };
    format!("is damaged from byte {first} to byte {}", changed.next_back().unwrap_or(first))
}

/// Reads the sample log with the `corrupted` files substituted. With [`Depth::ReadAndReopen`], also
/// opens it twice, which must return the same records and leave a clean log.
fn recover(sample: &SampleLog, corrupted: &Files, depth: Depth) -> Outcome {
    let disk = sample.disk.synced_copy();
    simulator::begin_run();
    simulator::event!("a replica writes a log of several segments");
    for (name, bytes) in corrupted {
        simulator::event!("{name} {}", describe_damage(&sample.files[name], bytes));
        disk.remove(name).unwrap();
        disk.create(name).unwrap().write_at(0, bytes).unwrap();
    }

    let Ok(recovered) = read_records(&disk) else {
        if depth == Depth::ReadAndReopen {
            assert!(try_open_sim(&disk, tiny_config()).is_err());
        }
        return Outcome::Rejected;
    };
    assert_eq!(DiskIdentity::peek(&disk).ok(), DiskIdentity::peek(&sample.disk).ok());

    if depth == Depth::ReadAndReopen {
        for _ in 0..2 {
            let (_, reopened) = try_open_sim(&disk, tiny_config()).expect("open log");
            simulator::assert_same!(reopened, recovered);
            assert_eq!(verify(&disk).unwrap().integrity, Integrity::Clean);
        }
    }

    if recovered == sample.expected {
        return Outcome::Identical;
    }
    sample.assert_valid_recovery(corrupted, &recovered);
    Outcome::TornTail
}
