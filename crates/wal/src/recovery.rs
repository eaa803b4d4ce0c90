//! Recovery: scans the log, then replaces its last segment with a copy.
//!
//! The last records may exist only in the page cache. If an earlier sync failed, syncing them again
//! would not write them, so recovery copies them before returning any records. It copies the whole
//! segment and recycles the old file, so a restart takes no additional space.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::format::{
    FIRST_SEGMENT, FRAME_HEADER_LEN, FrameHeader, SEGMENT_HEADER_LEN, SegmentHeader, segment_name,
};
use crate::production::identity::DiskIdentity;
use crate::production::segment_pool::{FreeSegment, LiveSegment, SegmentPool, create_segment};
use crate::scan::{Recovered, Scan, ScannedSegment};
use crate::shared::Shared;
use crate::writer::Writer;
use crate::{Config, Disk, OpenError};

/// The free space needed to rewrite the small files of a data directory, such as the identity.
const SMALL_FILES_BYTES: u64 = 1 << 20;

/// Removes the free segments if the disk is too full to rewrite the identity file. Errors are left
/// for recovery to report.
pub(crate) fn free_space_to_start(disk: &dyn Disk) {
    if disk.usage().is_some_and(|usage| usage.free_bytes < SMALL_FILES_BYTES)
        && let Ok(scan) = DiskIdentity::peek(disk).and_then(|identity| Scan::read(disk, &identity))
    {
        let _ = remove_unused_files(disk, &scan);
    }
}

/// Removes the segment files that are not part of the log. A failed removal is harmless, and is
/// retried at the next start.
fn remove_unused_files(disk: &dyn Disk, scan: &Scan) -> io::Result<()> {
    let header = &scan.segments.last().expect("a log has a segment").header;
    let last = segment_name(header.segment);
    let (older, newer): (Vec<_>, Vec<_>) = scan.unused_files.iter().partition(|name| **name < last);

    for name in &newer {
        let _ = disk.remove(name);
    }
    if older.is_empty() {
        return Ok(());
    }

    // The last header supersedes the older files. After an interrupted recovery it may exist only
    // in the page cache, so write it again before removing them.
    let file = disk.open(&last)?;
    file.write_at(0, &header.encode())?;
    file.sync()?;
    for name in &older {
        let _ = disk.remove(name);
    }
    Ok(())
}

/// Creates the first segment of a new log.
pub(crate) fn create_first_segment(
    disk: &dyn Disk,
    identity: &DiskIdentity,
    config: &Config,
) -> io::Result<()> {
    // An interrupted `init` may have left this segment. If it stays, creating it reports the error.
    let _ = disk.remove(&segment_name(FIRST_SEGMENT));

    let FreeSegment { number, len, file } =
        create_segment(disk, FIRST_SEGMENT, config.segment_len(config.first_segment_bytes))?;
    let header = SegmentHeader {
        disk: identity.disk,
        node: identity.node,
        segment: number,
        previous_segment: 0,
        oldest_segment: number,
        first_frame: 1,
        prev_checksum: 0,
        incarnation: identity.incarnation,
        len,
        first_lsn: 1,
        first_needed: 1,
        durable_mark: 0,
    };
    file.write_at(0, &header.encode())?;
    file.sync()
}

/// Recovers the log on `disk`. Returns its writer and its records.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    identity: &DiskIdentity,
    config: &Config,
) -> Result<(Writer, Recovered), OpenError> {
    config.validate()?;

    let dir = disk.location();
    let mut scan = Scan::read(&**disk, identity)?;
    let writer = resume_in_new_segment(disk, identity, config, &mut scan)
        .map_err(OpenError::io(&dir, "start a new log segment"))?;
    Ok((writer, scan.into_recovered()))
}

/// Copies the last segment into a new one and returns a writer that continues there.
fn resume_in_new_segment(
    disk: &Arc<dyn Disk>,
    identity: &DiskIdentity,
    config: &Config,
    scan: &mut Scan,
) -> io::Result<Writer> {
    remove_unused_files(&**disk, scan)?;

    // The writer's frames start as if the last segment had never been written.
    let SegmentHeader { first_frame, prev_checksum, first_lsn, .. } =
        scan.segments.last().expect("a log has a segment").header;
    let mut segments = open_segments(&**disk, &scan.segments)?;
    let replaced = segments.pop_back().expect("a log has a segment");
    let number = scan.highest_segment + 1;
    // The copy is no larger than the original, so that restarts do not make a small log grow.
    let copied_len = (SEGMENT_HEADER_LEN + scan.last_frames.len() + FRAME_HEADER_LEN) as u64;
    let segment_len = config.segment_len(replaced.len).max(copied_len);
    let mut writer = Writer {
        // Every recovered record is durable before the writer is returned.
        shared: Arc::new(Shared::new(scan.records.next_lsn - 1)),
        config: *config,
        identity: *identity,
        next_lsn: scan.records.next_lsn,
        first_needed: scan.records.first_needed,
        logged_first_needed: scan.records.first_needed,
        durable_first_needed: scan.records.first_needed,
        segments,
        pool: SegmentPool::new(disk.clone(), *config, number, segment_len)?,
        offset: SEGMENT_HEADER_LEN,
        buffer: Vec::new(),
        last_frame: first_frame - 1,
        prev_checksum,
        durable_mark: first_frame - 1,
        needs_mark: true,
        is_space_low: false,
        recent_batches: Vec::new(),
    };

    // The copy takes the place of the last segment.
    let FreeSegment { len, file, .. } = create_segment(&**disk, number, segment_len)?;
    let copy = LiveSegment { number, len, file, first_lsn };
    writer.write_copy(copy, &mut scan.last_frames)?;

    // The replaced segment needs a seal too, because a crash may keep its file from being recycled.
    // An older one lacks its seal after a crash in a rotation, or if release 0.1.0 wrote it.
    for ScannedSegment { header, missing_seal, .. } in &scan.segments {
        if let Some(seal) = missing_seal {
            seal.write(&*disk.open(&segment_name(header.segment))?)?;
        }
    }
    writer.pool.release(replaced, writer.is_space_low);

    // An empty batch releases the segments that are no longer needed.
    writer.measure_space();
    if !writer.write_batch(&mut Vec::new()) {
        return Err(writer.shared.failure().unwrap_or_else(|| io::Error::other("unknown error")));
    }
    writer.pool.replenish();
    Ok(writer)
}

/// Opens the file of each scanned segment.
fn open_segments(disk: &dyn Disk, scanned: &[ScannedSegment]) -> io::Result<VecDeque<LiveSegment>> {
    let mut segments = VecDeque::new();
    for ScannedSegment { header, len, .. } in scanned {
        segments.push_back(LiveSegment {
            number: header.segment,
            len: *len,
            file: disk.open(&segment_name(header.segment))?,
            first_lsn: header.first_lsn,
        });
    }
    Ok(segments)
}

impl Writer {
    /// Writes `frames`, the contents of the old last segment, into the empty segment `copy`, and
    /// makes `copy` the current segment.
    fn write_copy(&mut self, copy: LiveSegment, frames: &mut [u8]) -> io::Result<()> {
        let mut header = self.segment_header(copy.number, copy.len);
        self.rewrite_headers(copy.number, frames);
        // Unlike a new segment, the copy already has records when its header is written.
        header.first_lsn = copy.first_lsn;
        header.durable_mark = self.last_frame;

        // The new header supersedes the old segment, so the copy must be synced before the header is
        // written.
        if !frames.is_empty() {
            copy.file.write_at(SEGMENT_HEADER_LEN as u64, frames)?;
            copy.file.sync()?;
        }
        copy.file.write_at(0, &header.encode())?;
        copy.file.sync()?;

        self.durable_mark = self.last_frame;
        self.offset += frames.len();
        self.segments.push_back(copy);
        Ok(())
    }

    /// Re-encodes the frame headers for segment `number`. Frame numbers, durable marks and payloads
    /// stay the same.
    fn rewrite_headers(&mut self, number: u64, frames: &mut [u8]) {
        let mut offset = 0;
        while offset < frames.len() {
            let (old, _) = FrameHeader::decode(&frames[offset..]).expect("the scan verified it");
            self.last_frame += 1;
            let header = FrameHeader { segment: number, prev_checksum: self.prev_checksum, ..old };
            self.prev_checksum = header.encode(&mut frames[offset..]);
            offset += header.frame_len();
        }
    }
}
