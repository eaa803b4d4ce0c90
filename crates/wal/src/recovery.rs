//! From what is on disk to a writer that goes on: read and judge everything, then write down
//! again what no mark vouches for, in a new segment, and only then speak.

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
        cluster: identity.cluster,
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

/// Recovers the log on `disk` and makes its writer.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    config: &Config,
) -> Result<(Writer, Vec<RecoveredStream>), OpenError> {
    config.validate()?;
    let dir = disk.location();
    let mut scan = Scan::read(&**disk, identity)?;
    let writer = resume_in_new_segment(disk, identity, config, &mut scan)
        .map_err(OpenError::io(&dir, "begin a new segment of the log"))?;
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

/// The writer behind `scan`, in a new segment. The first thing that writes.
fn resume_in_new_segment(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    config: &Config,
    scan: &mut Scan,
) -> io::Result<Writer> {
    // First of all, so that a full disk has room for the new segment. They are not part of the
    // log, whether their removal lasts or not; one that cannot be removed is tried again.
    for orphan in scan.unused_files.drain(..) {
        let _ = disk.remove(&orphan);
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
    // A last segment of which no mark covers anything may itself be no more than a picture in the
    // page cache, its header included: the new segment takes its whole place.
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
    // The header must not count before the tail it replaces is safe: records first, then the
    // header, each with its own sync.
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
    if !writer.write_batch(&mut Vec::new()) {
        return Err(writer.shared.failure().unwrap_or_else(|| io::Error::other("no reason")));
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
    /// Gives the records of the old tail their place in segment `number`: same position, same
    /// content. Returns the highest record of each stream among them.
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
