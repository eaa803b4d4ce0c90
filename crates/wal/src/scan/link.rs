//! Determines which segment files form the log.

use std::collections::BTreeMap;

use crate::disk::read_file;
use crate::error::Corruption;
use crate::format::{
    DecodedHeader, RECORD_HEADER_LEN, RecordHeader, SEGMENT_HEADER_LEN, SegmentHeader, VERSION,
    peek_segment_number, segment_name,
};
use crate::{Disk, Identity, OpenError};

/// Returns the header of segment `number`, or `None` if it has no valid header.
pub(super) fn read_segment_header(
    disk: &dyn Disk,
    number: u64,
    identity: &Identity,
) -> Result<Option<SegmentHeader>, OpenError> {
    let (dir, file) = (disk.location(), segment_name(number));
    let handle = disk.open(&file, false).map_err(OpenError::io(&dir, format!("open {file}")))?;
    let size = handle.size().map_err(OpenError::io(&dir, format!("get the size of {file}")))?;
    if size < SEGMENT_HEADER_LEN as u64 {
        return Ok(None);
    }
    let mut bytes = vec![0; SEGMENT_HEADER_LEN];
    handle.read_at(0, &mut bytes).map_err(OpenError::io(&dir, format!("read {file}")))?;
    let header = match SegmentHeader::decode(&bytes) {
        DecodedHeader::Invalid => return Ok(None),
        DecodedHeader::UnknownVersion(found) => {
            return Err(OpenError::UnknownVersion { dir, file, found, supported: VERSION });
        }
        DecodedHeader::Valid(header) => header,
    };
    if (header.cluster, header.node) != (identity.cluster, identity.node) {
        let foreign = Identity { cluster: header.cluster, node: header.node, incarnation: 0 };
        let (found, expected) = (foreign.describe_owner(), identity.describe_owner());
        return Err(OpenError::WrongOwner { dir, file, found, expected });
    }
    // A recycled file keeps its old header until the writer starts using it.
    Ok(Some(*header).filter(|header| header.segment == number))
}

/// Returns the log's segment numbers, oldest first, by following `previous_segment` from the newest
/// valid header.
///
/// Also returns the highest durable mark in any later file, and that file's number. The log must
/// reach that position.
pub(super) fn link_segments(
    disk: &dyn Disk,
    headers: &BTreeMap<u64, Option<SegmentHeader>>,
) -> Result<(Vec<u64>, (u64, u64)), OpenError> {
    let dir = disk.location();
    let newest =
        headers.iter().rev().find_map(|(number, header)| Some((*number, header.as_ref()?)));
    let mut proven = (0, 0);
    // A header is synced before any record in its segment counts as durable. If a later file has no
    // valid header, but a durable mark in it covers one of its own records, the header is corrupt.
    for number in headers.range(newest.map_or(0, |(number, _)| number + 1)..).map(|(n, _)| *n) {
        let file = segment_name(number);
        let bytes = read_file(disk, &file).map_err(OpenError::io(&dir, format!("read {file}")))?;
        let mut lowest = u64::MAX;
        for header in record_headers(&bytes, number) {
            lowest = lowest.min(header.position);
            if header.durable_mark >= lowest {
                return Err(corrupt_header(dir, file, lowest));
            }
            proven = proven.max((header.durable_mark, number));
        }
    }
    let Some((newest, header)) = newest else {
        let reason = "no log segment has a valid header".to_owned();
        return Err(OpenError::PartiallyInitialized { dir, reason });
    };
    let mut live = vec![newest];
    let mut current = header;
    while current.previous_segment >= header.oldest_segment && current.previous_segment > 0 {
        match headers.get(&current.previous_segment) {
            None => break,
            Some(None) => {
                return Err(corrupt_header(
                    dir,
                    segment_name(current.previous_segment),
                    current.first_position,
                ));
            }
            Some(Some(previous)) => {
                live.push(current.previous_segment);
                current = previous;
            }
        }
    }
    live.reverse();
    Ok((live, proven))
}

/// Returns every intact record header in `bytes` that was written for `segment`.
fn record_headers(bytes: &[u8], segment: u64) -> impl Iterator<Item = RecordHeader> {
    let candidates = bytes.windows(RECORD_HEADER_LEN).skip(SEGMENT_HEADER_LEN).step_by(8);
    candidates
        .filter(move |candidate| peek_segment_number(candidate) == segment)
        .filter_map(|candidate| Some(RecordHeader::decode(candidate)?.0))
}

pub(super) fn corrupt_header(dir: String, file: String, position: u64) -> OpenError {
    let reason = "the segment was in use, but its header is invalid".to_owned();
    OpenError::Corrupt {
        dir,
        corruption: Corruption { file, offset: 0, position, record: None, reason },
    }
}
