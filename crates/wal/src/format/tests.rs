//! Golden bytes and checksums of the on-disk format.

use std::{assert_matches, sync::Arc};

use protocol::{ClusterId, Gid, NodeId};
use simulator::Golden;

use crate::disk::read_file;
use crate::format::{
    DecodedHeader, FRAME_HEADER_LEN, FrameHeader, FrameKind, SEGMENT_HEADER_LEN, SegmentHeader,
};
use crate::production::cluster_file::{CLUSTER_FILE, ClusterFile};
use crate::production::identity::DiskIdentity;
use crate::production::snapshots::{self, SnapshotStore};
use crate::{Config, SimDisk, init};

fn sample_frame_header(kind: FrameKind, lsn: u64, payload: &[u8]) -> FrameHeader {
    FrameHeader {
        payload_crc: crc32c::crc32c(payload),
        len: payload.len() as u32,
        kind,
        prev_checksum: 0x0A0B_0C0D,
        lsn,
        frame_number: 0x0102_0304_0506_0708,
        segment: 9,
        durable_mark: 0x0102_0304_0506_0707,
    }
}

/// Covers every kind of file and record.
#[test]
fn disk_format_matches_golden_bytes() {
    let mut golden = Golden::new("tests/golden/disk.txt");
    golden.section("the header of each kind of record");
    let (name_of, all_names) = simulator::variants!(FrameKind:
        "data" => FrameKind::Data,
        "truncate" => FrameKind::Truncate,
        "mark" => FrameKind::Mark,
        "seal" => FrameKind::Seal,
    );
    let headers = [
        sample_frame_header(FrameKind::Data, 77, b"12345678"),
        sample_frame_header(FrameKind::Truncate, 78, b""),
        sample_frame_header(FrameKind::Mark, 0, b""),
        sample_frame_header(FrameKind::Seal, 0, b""),
    ];
    assert_eq!(headers.iter().map(|header| name_of(&header.kind)).collect::<Vec<_>>(), all_names);
    for header in headers {
        let mut bytes = [0xEE; FRAME_HEADER_LEN];
        let crc = header.encode(&mut bytes);
        assert_eq!(FrameHeader::decode(&bytes), Some((header, crc)));
        golden.add(name_of(&header.kind), &bytes);
        for bit in 0..FRAME_HEADER_LEN * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FrameHeader::decode(&corrupted), None, "bit {bit} went unnoticed");
        }
    }
    golden.section("the header of a segment");
    golden.add("segment", &sample_segment_header().encode());
    golden.section("the identity of a node, after init and after the first open");
    let disk = SimDisk::new();
    let id = protocol::DiskId(0x99AA_BBCC_DDEE_FF00);
    let node = NodeId(0x0203);
    init(&disk, id, node, &Config::small()).unwrap();
    golden.add("identity", &read_file(&disk, "identity").unwrap());
    let opened = DiskIdentity::open(&disk, node).unwrap();
    assert_eq!(opened, DiskIdentity { incarnation: 1, ..DiskIdentity::new(id, node) });
    golden.add("identity, opened", &read_file(&disk, "identity").unwrap());

    let cluster = Arc::new(ClusterFile::open(Arc::new(disk.clone()), node, id).unwrap());
    cluster.create(Gid(7), false).unwrap();
    golden.section("a snapshot of group 7 at index 300");
    let store = SnapshotStore::new(Arc::new(disk.clone())).with_cluster_file(Arc::clone(&cluster));
    store.save(300, Box::new(|output| output.write_all(b"state"))).unwrap();
    let name = snapshots::file_name(300);
    golden.add(&name, &read_file(&disk, &name).unwrap());

    golden.section("the cluster file: checksum, version, owner, group, cluster, used, removed");
    cluster.save_id(ClusterId(300)).unwrap();
    cluster.note_used().unwrap();
    golden.add("cluster", &read_file(&disk, CLUSTER_FILE).unwrap());
    golden.finish();
}

fn sample_segment_header() -> SegmentHeader {
    SegmentHeader {
        disk: protocol::DiskId(0x99AA_BBCC_DDEE_FF00),
        node: NodeId(0x0203),
        segment: 9,
        previous_segment: 8,
        oldest_segment: 6,
        first_frame: 1000,
        prev_checksum: 0x0A0B_0C0D,
        incarnation: 4,
        len: 64 << 10,
        first_lsn: 700,
        first_needed: 3,
        durable_mark: 999,
    }
}

#[test]
fn bit_flip_anywhere_invalidates_segment_header() {
    let header = sample_segment_header();
    let bytes = header.encode();
    assert_eq!(bytes.len(), SEGMENT_HEADER_LEN);
    assert_matches!(
        SegmentHeader::decode(&bytes),
        DecodedHeader::Valid(decoded) if decoded == header
    );
    for byte in 0..SEGMENT_HEADER_LEN {
        let mut corrupted = bytes.clone();
        corrupted[byte] ^= 0x10;
        assert_matches!(SegmentHeader::decode(&corrupted), DecodedHeader::Invalid, "byte {byte}");
    }
    let mut newer = bytes;
    newer[8] = 9;
    let checksum = super::header_crc(&newer);
    super::write_field(&mut newer, 12, &checksum.to_le_bytes());
    assert_matches!(SegmentHeader::decode(&newer), DecodedHeader::UnknownVersion(9));
}
