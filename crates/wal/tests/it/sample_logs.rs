//! Logs to be damaged: what lies on their disks, and all that may be read from it.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::{Log, Lsn, Rng};
use wal::disk::read_whole;
use wal::format::{Front, RECORD_HEADER, SEGMENT_HEADER, SegmentHeader, segment_number};
use wal::survey::{What, read_records};
use wal::{Disk, FileLog, Recovered, SimDisk, StreamId, Wal, survey};

use super::crashes::{Model, check};
use super::{open_sim, tiny};

/// Streams of such a log.
const STREAMS: usize = 3;

/// Kinds of logs.
pub(super) const SHAPES: u64 = 4;

/// The contents of a disk's files, by name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// A log, undamaged, and all that is true of it.
pub(super) struct Truth {
    pub(super) disk: SimDisk,
    pub(super) files: Files,
    /// Every record ever written, stream by stream.
    handed: Vec<Vec<Vec<u8>>>,
    /// What comes back of the undamaged log.
    pub(super) whole: Vec<Recovered>,
    /// For each stream, the position at which each record was written first.
    positions: Vec<BTreeMap<u64, u64>>,
    /// Where something stands that proves a position durable: file, bytes, position.
    proofs: Vec<(String, Range<usize>, u64)>,
}

impl Truth {
    /// A log of one of the [`SHAPES`]: several segments, several streams, and what its kind has
    /// besides. Everything random is drawn from `seed`.
    pub(super) fn new(shape: u64, seed: u64) -> Self {
        let (disk, mut rng) = (SimDisk::new(), Rng::new(seed).fork(shape));
        let mut handed = vec![Vec::new(); STREAMS];
        // A log that was opened again has written its tail down twice.
        let lives = if shape == 2 { 4 } else { 1 };
        for life in 0..lives {
            let (wal, _) = open_sim(&disk, tiny());
            write(&wal, &mut handed, shape, life, &mut rng);
            if shape == 0 {
                wal.settle();
            }
        }
        let read = |name: String| (name.clone(), read_whole(&disk, &name).expect("no fault"));
        let files: Files = disk.list().expect("no fault").into_iter().map(read).collect();
        let mut positions = vec![BTreeMap::new(); STREAMS];
        let mut proofs = Vec::new();
        survey(&disk, &mut |entry| {
            let at = entry.offset as usize;
            proofs.push((entry.file.to_owned(), at..at + RECORD_HEADER, entry.mark));
            if let What::Data { stream, lsn, .. } = entry.what {
                positions[stream.0 as usize].entry(lsn.0).or_insert(entry.position);
            }
        })
        .expect("no fault");
        for (name, bytes) in &files {
            if let (Some(number), Front::Begun(header)) =
                (segment_number(name), SegmentHeader::decode(bytes))
                && header.segment == number
            {
                proofs.push((name.clone(), 0..SEGMENT_HEADER, header.first - 1));
            }
        }
        let whole = read_records(&disk).expect("the undamaged log opens");
        Self { disk, files, handed, whole, positions, proofs }
    }

    /// Asserts that `found` has every record that an intact part of the log proves to be durable,
    /// and none that was never written. `damaged` has the files that were changed.
    pub(super) fn check(&self, damaged: &Files, found: &[Recovered]) {
        let intact = self.proofs.iter().filter(|(name, bytes, _)| {
            let original = self.files[name].get(bytes.clone());
            damaged.get(name).is_none_or(|file| file.get(bytes.clone()) == original)
        });
        let proven = intact.map(|(.., position)| *position).max().unwrap_or(0);
        let mut models = vec![Model::default(); STREAMS];
        for whole in &self.whole {
            let id = whole.stream.0 as usize;
            let is_proven = |lsn: &u64| self.positions[id].get(lsn).is_none_or(|at| *at <= proven);
            let durable = (1..=whole.last().0).rfind(is_proven).unwrap_or(0);
            models[id] = Model { pushed: self.handed[id].clone(), durable, keep: whole.first.0 };
        }
        check(found, &models);
    }
}

/// One life of a log.
fn write(wal: &Wal, handed: &mut [Vec<Vec<u8>>], shape: u64, life: u64, rng: &mut Rng) {
    let mut logs: Vec<FileLog> = (0..STREAMS as u32).map(|id| wal.stream(StreamId(id))).collect();
    // Stream 2 falls silent after its first records, so that they are copied forward.
    let rounds = [30, 120, 16, 24][shape as usize];
    for round in 0..rounds {
        for (id, log) in logs.iter_mut().enumerate() {
            if id == 2 && (round > 2 || life > 0) || rng.chance(300) {
                continue;
            }
            let size = match shape {
                3 if rng.chance(150) => 4000 + rng.below(3000),
                _ => 8 + rng.below(500),
            };
            let number = handed[id].len() as u64 + 1;
            let mut record = vec![number as u8; size as usize];
            record[..8].copy_from_slice(&(number << 8 | id as u64).to_le_bytes());
            log.append(&record);
            handed[id].push(record);
        }
        for (log, handed) in logs.iter_mut().zip(handed.iter()) {
            log.push();
            // Of two kinds, so that segments come back into use with old bytes in them.
            if shape % 2 == 1 && !handed.is_empty() && rng.chance(400) {
                log.forget(Lsn((handed.len() as u64).saturating_sub(5).max(1)));
            }
        }
        if shape == 0 && round % 9 == 8 {
            wal.rotate();
        }
    }
    // A last batch that no mark covers.
    let record = vec![0xEE; 100];
    handed[0].push(record.clone());
    logs[0].append(&record);
    logs[0].push();
}
