//! Sample logs for the corruption tests, with an oracle for what must be recovered.
//!
//! A *position* numbers the records across all streams. Each record's header has a *durable mark*,
//! which proves that the log was synced up to that position.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::{Log, Lsn, Rng};
use wal::directory::read_file;
use wal::format::{RECORD_HEADER_LEN, SEGMENT_HEADER_LEN};
use wal::internals::{RecordBody, read_records};
use wal::{Disk, FileLog, RecoveredStream, SimDisk, StreamId, Wal, internals::inspect};

use super::crashes::{Model, assert_matches_models};
use super::{open_sim, tiny_config};

/// Number of streams in a sample log.
const STREAMS: usize = 3;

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
    /// All submitted records of each stream.
    submitted: Vec<Vec<Vec<u8>>>,
    /// The result of recovering the intact log.
    pub(super) expected: Vec<RecoveredStream>,
    /// For each stream, the position at which each record was written first.
    positions: Vec<BTreeMap<u64, u64>>,
    proofs: Vec<Proof>,
}

/// The file and byte range of a header, and the position that the header proves durable.
struct Proof {
    file: String,
    bytes: Range<usize>,
    position: u64,
}

impl SampleLog {
    /// Generates a log with several segments and streams.
    pub(super) fn new(shape: Shape, seed: u64) -> Self {
        let disk = SimDisk::new();
        let mut rng = Rng::new(seed).fork(shape as u64);
        let mut submitted = vec![Vec::new(); STREAMS];
        let incarnations = if shape == Shape::Reopened { 4 } else { 1 };
        for incarnation in 0..incarnations {
            let (wal, _) = open_sim(&disk, tiny_config());
            write_records(&wal, &mut submitted, shape, incarnation, &mut rng);
            if shape == Shape::Rotated {
                wal.flush_mark();
            }
        }

        let read = |name: String| (name.clone(), read_file(&disk, &name).unwrap());
        let files: Files = disk.list().unwrap().into_iter().map(read).collect();
        let mut positions = vec![BTreeMap::new(); STREAMS];
        let mut proofs = Vec::new();
        inspect(&disk, &mut |entry| {
            let offset = entry.offset as usize;
            proofs.push(Proof {
                file: entry.file.to_owned(),
                bytes: offset..offset + RECORD_HEADER_LEN,
                position: entry.durable_mark,
            });
            if let RecordBody::Data { stream, lsn, .. } = entry.body {
                positions[stream.0 as usize].entry(lsn.0).or_insert(entry.position);
            }
        })
        .unwrap();

        for (name, bytes) in &files {
            // The segment number at byte 40 is stale or zero in a free segment. The position of
            // the first record is at byte 64.
            let u64_at = |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().unwrap());
            if name.strip_prefix("wal-").is_some_and(|number| number.parse() == Ok(u64_at(40))) {
                proofs.push(Proof {
                    file: name.clone(),
                    bytes: 0..SEGMENT_HEADER_LEN,
                    position: u64_at(64) - 1,
                });
            }
        }

        let expected = read_records(&disk).expect("the undamaged log opens");
        Self { disk, files, submitted, expected, positions, proofs }
    }

    /// Asserts that `recovered` has every record that an intact header proves durable, and none
    /// that was never written. `corrupted` holds the modified files.
    pub(super) fn assert_valid_recovery(&self, corrupted: &Files, recovered: &[RecoveredStream]) {
        let intact = self.proofs.iter().filter(|proof| {
            let original = self.files[&proof.file].get(proof.bytes.clone());
            corrupted.get(&proof.file).is_none_or(|file| file.get(proof.bytes.clone()) == original)
        });
        let proven = intact.map(|proof| proof.position).max().unwrap_or(0);

        let mut models = vec![Model::default(); STREAMS];
        for expected in &self.expected {
            let id = expected.stream.0 as usize;
            let is_proven =
                |lsn: &u64| self.positions[id].get(lsn).is_none_or(|position| *position <= proven);
            let durable = (1..=expected.last_lsn().0).rfind(is_proven).unwrap_or(0);
            models[id] = Model {
                submitted: self.submitted[id].clone(),
                durable,
                first_needed: expected.first_lsn.0,
            };
        }
        assert_matches_models(recovered, &models);
    }
}

/// Writes the records of one incarnation.
fn write_records(
    wal: &Wal,
    submitted: &mut [Vec<Vec<u8>>],
    shape: Shape,
    incarnation: u64,
    rng: &mut Rng,
) {
    let mut logs: Vec<FileLog> = (0..STREAMS as u32).map(|id| wal.stream(StreamId(id))).collect();
    let rounds = match shape {
        Shape::Rotated => 30,
        Shape::Recycled => 120,
        Shape::Reopened => 16,
        Shape::LargeRecords => 24,
    };
    for round in 0..rounds {
        for (id, log) in logs.iter_mut().enumerate() {
            // Stream 2 becomes idle after its first records, so that compaction copies them.
            let is_idle = id == 2 && (round > 2 || incarnation > 0);
            if is_idle || rng.chance(300) {
                continue;
            }
            let size = match shape {
                Shape::LargeRecords if rng.chance(150) => 4000 + rng.below(3000),
                _ => 8 + rng.below(500),
            };
            let number = submitted[id].len() as u64 + 1;
            let mut record = vec![number as u8; size as usize];
            record[..8].copy_from_slice(&(number << 8 | id as u64).to_le_bytes());
            log.append(&record);
            submitted[id].push(record);
        }
        for (log, submitted) in logs.iter_mut().zip(submitted.iter()) {
            log.submit();
            // Truncate, so that recycled segments contain stale records.
            if matches!(shape, Shape::Recycled | Shape::LargeRecords)
                && !submitted.is_empty()
                && rng.chance(400)
            {
                log.truncate_prefix(Lsn((submitted.len() as u64).saturating_sub(5).max(1)));
            }
        }
        if shape == Shape::Rotated && round % 9 == 8 {
            wal.rotate();
        }
    }
    // End with a batch that no durable mark covers.
    let record = vec![0xEE; 100];
    submitted[0].push(record.clone());
    logs[0].append(&record);
    logs[0].submit();
}
