//! A damaged log recovers everything, loses only an unproven tail, or refuses to open.

use protocol::Rng;
use wal::simdisk::SECTOR;
use wal::survey::read_records;
use wal::{Disk, Identity, Verdict, verify};

use super::sample_logs::{Files, SHAPES, Truth};
use super::{tiny, try_open_sim};

#[derive(Debug, PartialEq)]
enum Outcome {
    Identical,
    Torn,
    Refused,
}

#[test]
fn random_damage_is_harmless_or_detected() {
    let outcomes = sim::seeds(2 * SHAPES, |seed| {
        let (truth, mut rng) = (Truth::new(seed % SHAPES, seed), Rng::new(seed));
        let images = if sim::is_soak() { 2500 } else { 500 };
        let trial = |n| recover(&truth, &damage(&truth.files, &mut rng), n % 50 == 0);
        (0..images).map(trial).collect::<Vec<_>>()
    });
    for wanted in [Outcome::Identical, Outcome::Torn, Outcome::Refused] {
        let count = outcomes.iter().flatten().filter(|outcome| **outcome == wanted).count();
        let least = if sim::is_soak() { 1000 } else { 10 };
        assert!(sim::is_replay() || count > least, "only {count} times {wanted:?}");
    }
}

#[test]
fn a_flipped_bit_in_any_byte_is_harmless_or_detected() {
    let stride = if sim::is_soak() { 1 } else { 101 };
    for truth in (0..SHAPES).map(|shape| Truth::new(shape, 1)) {
        for (name, bytes) in &truth.files {
            for at in (0..bytes.len()).step_by(stride) {
                let mut bytes = bytes.clone();
                bytes[at] ^= 1 << (at % 8);
                recover(&truth, &Files::from([(name.clone(), bytes)]), at % 50 == 0);
            }
        }
    }
}

/// Returns one or two of the files, damaged in a way that disks are known for.
fn damage(files: &Files, rng: &mut Rng) -> Files {
    let mut below = |bound: usize| rng.below(bound as u64) as usize;
    let mut pick = || files.iter().nth(below(files.len())).expect("within the files");
    let ((name, original), (other_name, other)) = (pick(), pick());
    let (at, other_at) = (below(original.len()), below(other.len()));
    let unit = [1, 8, SECTOR, SECTOR][below(4)];
    let start = at / unit * unit;
    let piece = other[other_at / unit * unit..].iter().take(unit * (1 + below(4)));
    let mut damaged = Files::new();
    let bytes = damaged.entry(name.clone()).or_insert(original.clone());
    match below(8) {
        // Two wrong bytes.
        0 => {
            bytes[at] ^= 1 + below(255) as u8;
            let other = damaged.entry(other_name.clone()).or_insert(other.clone());
            other[other_at] ^= 1 + below(255) as u8;
        }
        1 => bytes.truncate(at),
        // A range of zeros or ones.
        2 | 3 => {
            let length = [1, 8, 56, SECTOR, 2 * SECTOR, 4096][below(6)];
            bytes[start..original.len().min(start + length)].fill([0, 0xFF][below(2)]);
        }
        // Two swapped sectors.
        4 => {
            let [one, two] = [(); 2].map(|()| SECTOR * below((original.len() / SECTOR).max(1)));
            (0..SECTOR.min(original.len())).for_each(|byte| bytes.swap(one + byte, two + byte));
        }
        // A misdirected write, within the file or behind its end.
        5 | 6 => bytes[start..].iter_mut().zip(piece).for_each(|(byte, new)| *byte = *new),
        _ => bytes.extend(piece),
    }
    damaged
}

/// Reads the log with the `damaged` files in place. With `reopen`, also opens it twice, which must
/// give the same records and leave a clean log.
fn recover(truth: &Truth, damaged: &Files, reopen: bool) -> Outcome {
    let disk = truth.disk.copy();
    for (name, bytes) in damaged {
        disk.remove(name).expect("no fault");
        disk.open(name, true).and_then(|file| file.write_at(0, bytes)).expect("no fault");
    }
    let Ok(found) = read_records(&disk) else {
        assert!(!reopen || try_open_sim(&disk, tiny()).is_err());
        return Outcome::Refused;
    };
    assert_eq!(Identity::peek(&disk).ok(), Identity::peek(&truth.disk).ok());
    for _ in 0..2 * u8::from(reopen) {
        assert!(try_open_sim(&disk, tiny()).expect("it was readable").1 == found);
        assert_eq!(verify(&disk).expect("no fault").verdict, Verdict::Clean);
    }
    if found == truth.whole {
        return Outcome::Identical;
    }
    truth.check(damaged, &found);
    Outcome::Torn
}
