//! Sample logs for the corruption tests, with an oracle for what must be recovered.
//!
//! Each record's header has a *durable mark*, which proves that the log was synced up to that frame.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::{Log, Lsn, Rng};
use wal::directory::read_file;
use wal::format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::internals::{FrameBody, read_records};
use wal::{Disk, FileLog, Recovered, SimDisk, internals::inspect};

use super::crashes::{Model, assert_matches_model};
use super::{open_sim, tiny_config};

/// The most batches in one round of a workload.
const BATCHES_PER_ROUND: usize = 2;

/// The workload that produces a sample log.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    /// Rotated before segments are full, and closed with a durable mark.
    Rotated,
    /// Long and truncated, so that segments are recycled.
    Recycled,
    /// Reopened several times.
    Reopened,
    /// Truncated, with some very large records.
    LargeRecords,
}

pub(super) const SHAPES: [Shape; 4] =
    [Shape::Rotated, Shape::Recycled, Shape::Reopened, Shape::LargeRecords];

/// The contents of a disk's files, by name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// An intact log and its expected contents.
pub(super) struct SampleLog {
    pub(super) disk: SimDisk,
    pub(super) files: Files,
    /// All submitted records.
    submitted: Vec<Vec<u8>>,
    /// The result of recovering the intact log.
    pub(super) expected: Recovered,
    /// The frame number of each record that is still on disk, by LSN.
    frame_numbers: BTreeMap<u64, u64>,
    proofs: Vec<Proof>,
}

/// The file and byte range of a header, and the frame that the header proves durable.
struct Proof {
    file: String,
    bytes: Range<usize>,
    durable_mark: u64,
}

impl SampleLog {
    /// Generates a log with several segments.
    pub(super) fn new(shape: Shape, seed: u64) -> Self {
        let disk = SimDisk::new();
        let mut rng = Rng::new(seed).fork(shape as u64);
        let mut submitted = Vec::new();
        let incarnations = if shape == Shape::Reopened { 4 } else { 1 };
        for _ in 0..incarnations {
            let (mut log, _) = open_sim(&disk, tiny_config());
            write_records(&mut log, &mut submitted, shape, &mut rng);
            if shape == Shape::Rotated {
                log.wal().flush_mark();
            }
        }

        let read = |name: String| (name.clone(), read_file(&disk, &name).unwrap());
        let files: Files = disk.list().unwrap().into_iter().map(read).collect();

        // The header of each record and of each segment proves some earlier frames durable.
        let mut frame_numbers = BTreeMap::new();
        let mut proofs = Vec::new();
        inspect(&disk, &mut |entry| {
            let offset = entry.offset as usize;
            proofs.push(Proof {
                file: entry.file.to_owned(),
                bytes: offset..offset + FRAME_HEADER_LEN,
                durable_mark: entry.durable_mark,
            });
            if let FrameBody::Data { lsn, .. } = entry.body {
                frame_numbers.insert(lsn.0, entry.frame_number);
            }
        })
        .unwrap();

        for (name, bytes) in &files {
            // The segment number at byte 40 is stale or zero in a free segment. The durable mark is
            // at byte 112.
            let u64_at = |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().unwrap());
            if name.strip_prefix("wal-").is_some_and(|number| number.parse() == Ok(u64_at(40))) {
                proofs.push(Proof {
                    file: name.clone(),
                    bytes: 0..SEGMENT_HEADER_LEN,
                    durable_mark: u64_at(112),
                });
            }
        }

        let expected = read_records(&disk).expect("the undamaged log opens");
        Self { disk, files, submitted, expected, frame_numbers, proofs }
    }

    /// Asserts that `recovered` has every record that an intact header proves durable, and none
    /// that was never written. `corrupted` holds the modified files.
    pub(super) fn assert_valid_recovery(&self, corrupted: &Files, recovered: &Recovered) {
        let intact = self.proofs.iter().filter(|proof| {
            let original = self.files[&proof.file].get(proof.bytes.clone());
            corrupted.get(&proof.file).is_none_or(|file| file.get(proof.bytes.clone()) == original)
        });
        let proven = intact.map(|proof| proof.durable_mark).max().unwrap_or(0);

        let is_proven =
            |lsn: &u64| self.frame_numbers.get(lsn).is_none_or(|frame| *frame <= proven);
        let model = Model {
            submitted: self.submitted.clone(),
            durable: (1..=self.expected.last_lsn().0).rfind(is_proven).unwrap_or(0),
            first_needed: self.expected.first_lsn.0,
        };
        assert_matches_model(recovered, &model);
    }
}

/// Writes the records of one incarnation.
fn write_records(log: &mut FileLog, submitted: &mut Vec<Vec<u8>>, shape: Shape, rng: &mut Rng) {
    let rounds = match shape {
        Shape::Rotated => 30,
        Shape::Recycled => 120,
        Shape::Reopened => 16,
        Shape::LargeRecords => 24,
    };
    for round in 0..rounds {
        for _ in 0..BATCHES_PER_ROUND {
            if rng.chance(300) {
                continue;
            }
            let size = match shape {
                Shape::LargeRecords if rng.chance(150) => 4000 + rng.below(3000),
                _ => 8 + rng.below(500),
            };
            let number = submitted.len() as u64 + 1;
            let mut record = vec![number as u8; size as usize];
            record[..8].copy_from_slice(&number.to_le_bytes());
            log.append(&record);
            log.submit();
            submitted.push(record);
        }

        // Truncate, so that recycled segments contain stale records.
        if matches!(shape, Shape::Recycled | Shape::LargeRecords) && rng.chance(400) {
            log.truncate_prefix(Lsn((submitted.len() as u64).saturating_sub(10).max(1)));
        }
        if shape == Shape::Rotated && round % 9 == 8 {
            log.wal().rotate();
        }
    }

    // End with a batch that no durable mark covers.
    let record = vec![0xEE; 100];
    log.append(&record);
    log.submit();
    submitted.push(record);
}
