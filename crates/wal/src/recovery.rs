//! Recovery: scans the log, then resumes writing in a new segment.
//!
//! Each record carries a *durable mark*: the highest position that was synced when it was written.
//! The records that no mark covers, the *tail*, may exist only in the page cache. If an earlier
//! sync failed, syncing them again would not write them. Recovery therefore copies the tail into
//! the new segment before returning any records. The new header stores where the old segment ends,
//! so no file is truncated.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use protocol::Lsn;

use crate::format::{
    MAX_STREAMS, RecordHeader, RecordKind, SEGMENT_HEADER_LEN, SegmentHeader, StreamBounds,
    segment_name,
};
use crate::log::{RecoveredStream, Shared};
use crate::scan::Scan;
use crate::segment_pool::{FreeSegment, SegmentPool, create_segment};
use crate::writer::{LiveSegment, StreamState, Writer};
use crate::{Config, Disk, Identity, OpenError};

/// Creates the first segment of a new log.
pub(crate) fn create_first_segment(
    disk: &dyn Disk,
    identity: &Identity,
    config: &Config,
) -> io::Result<()> {
    let FreeSegment { number, len, file } = create_segment(disk, 1, config.segment_bytes)?;
    let header = SegmentHeader {
        disk: identity.disk,
        node: identity.node,
        segment: number,
        previous_segment: 0,
        oldest_segment: number,
        first_position: 1,
        prev_checksum: 0,
        incarnation: identity.incarnation,
        len,
        streams: vec![StreamBounds::default(); MAX_STREAMS],
    };
    file.write_at(0, &header.encode())?;
    file.sync()
}

/// Recovers the log on `disk`. Returns its writer and the records of every stream.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    config: &Config,
) -> Result<(Writer, Vec<RecoveredStream>), OpenError> {
    config.validate()?;
    let dir = disk.location();
    let mut scan = Scan::read(&**disk, identity)?;
    let writer = resume_in_new_segment(disk, identity, config, &mut scan)
        .map_err(OpenError::io(&dir, "start a new log segment"))?;
    let mut recovered = Vec::new();
    for (stream, state) in scan.used_streams() {
        let shared_stream = &writer.shared.streams[stream.0 as usize];
        shared_stream.durable_lsn.store(state.next_lsn - 1, std::sync::atomic::Ordering::Release);
        writer.shared.set_live_bytes(stream.0, writer.streams[stream.0 as usize].live_bytes);
        recovered.push(RecoveredStream {
            stream,
            first_lsn: Lsn(state.first_needed),
            records: Vec::new(),
        });
    }
    for recovered_stream in &mut recovered {
        let records = &mut scan.streams[recovered_stream.stream.0 as usize].records;
        recovered_stream.records = records.drain(..).flatten().collect();
    }
    Ok((writer, recovered))
}

/// Copies the tail into a new segment and returns a writer that continues there.
fn resume_in_new_segment(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    config: &Config,
    scan: &mut Scan,
) -> io::Result<Writer> {
    // Remove unused files first, to make space on a full disk. They are not part of the log, so a
    // failed removal is harmless and is retried at the next open.
    for name in scan.unused_files.drain(..) {
        let _ = disk.remove(&name);
    }
    let number = scan.highest_segment + 1;
    let mut segments = VecDeque::new();
    for segment in scan.segments.drain(..) {
        let number = segment.header.segment;
        segments.push_back(LiveSegment {
            number,
            len: segment.len,
            file: disk.open(&segment_name(number), false)?,
            first_position: segment.header.first_position,
            highest_lsns: segment.highest_lsns,
        });
    }
    // If no durable mark covers any record of the last segment, even its header may exist only in
    // the page cache. The new segment then replaces it entirely.
    let unproven_segment = segments
        .pop_back_if(|last: &mut LiveSegment| last.first_position == scan.tail.first_position);
    let mut writer = Writer {
        shared: Arc::new(Shared::default()),
        config: *config,
        identity: *identity,
        streams: scan.streams.iter().map(stream_state).collect(),
        segments,
        pool: SegmentPool::new(disk.clone(), *config, number + 1)?,
        offset: SEGMENT_HEADER_LEN,
        buffer: Vec::new(),
        position: scan.tail.first_position - 1,
        prev_checksum: scan.tail.prev_checksum,
        durable_mark: scan.tail.first_position - 1,
        needs_mark: true,
        streams_to_notify: Vec::new(),
    };
    let segment_len =
        config.segment_bytes.max((SEGMENT_HEADER_LEN + scan.tail.frames.len()) as u64);
    let FreeSegment { len, file, .. } = create_segment(&**disk, number, segment_len)?;
    // The new header supersedes the old tail, so the copy must be synced before the header is
    // written.
    let header =
        writer.segment_header(number, len, scan.tail.first_position, scan.tail.prev_checksum);
    let highest_lsns = writer.rewrite_tail(number, &mut scan.tail.frames);
    if !scan.tail.frames.is_empty() {
        file.write_at(SEGMENT_HEADER_LEN as u64, &scan.tail.frames)?;
        file.sync()?;
    }
    file.write_at(0, &header.encode())?;
    file.sync()?;
    writer.durable_mark = writer.position;
    writer.offset += scan.tail.frames.len();
    writer.segments.push_back(LiveSegment {
        number,
        len,
        file,
        first_position: scan.tail.first_position,
        highest_lsns,
    });
    if let Some(replaced) = unproven_segment {
        writer.pool.release(replaced.number, replaced.len, replaced.file);
    }
    // An empty batch reclaims the segments that are no longer needed.
    if !writer.write_batch(&mut Vec::new()) {
        return Err(writer.shared.failure().unwrap_or_else(|| io::Error::other("unknown error")));
    }
    writer.pool.replenish();
    Ok(writer)
}

fn stream_state(stream: &crate::scan::ScannedStream) -> StreamState {
    let lengths: VecDeque<u32> =
        stream.records.iter().flatten().map(|record| record.len() as u32).collect();
    StreamState {
        first_needed: stream.first_needed,
        next_lsn: stream.next_lsn,
        logged_first_needed: stream.first_needed,
        durable_first_needed: stream.first_needed,
        live_bytes: lengths.iter().map(|len| u64::from(*len)).sum(),
        lengths,
    }
}

impl Writer {
    /// Re-encodes the tail's headers for segment `number`, keeping positions and payloads. Returns
    /// each stream's highest LSN in the tail.
    fn rewrite_tail(&mut self, number: u64, frames: &mut [u8]) -> BTreeMap<u32, u64> {
        let mut highest_lsns = BTreeMap::new();
        let mut offset = 0;
        while offset < frames.len() {
            let (old, _) = RecordHeader::decode(&frames[offset..]).expect("the scan verified it");
            self.position += 1;
            let header = RecordHeader {
                segment: number,
                prev_checksum: self.prev_checksum,
                durable_mark: self.durable_mark,
                position: self.position,
                ..old
            };
            self.prev_checksum = header.encode(&mut frames[offset..]);
            if old.kind == RecordKind::Data {
                let entry = highest_lsns.entry(old.stream).or_insert(old.lsn);
                *entry = old.lsn.max(*entry);
            }
            offset += header.frame_len();
        }
        highest_lsns
    }
}
