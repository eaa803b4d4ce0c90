//! The bytes on disk, held still.

use protocol::NodeId;
use sim::golden::Golden;

use crate::disk::read_whole;
use crate::format::{Front, Kind, RecordHeader, Row, SEGMENT_HEADER, SegmentHeader};
use crate::snapshots::Header;
use crate::{ClusterId, Config, Identity, SimDisk, Snapshots, StreamId, init};

fn header(kind: Kind, stream: u32, lsn: u64, payload: &[u8]) -> RecordHeader {
    RecordHeader {
        payload_crc: crc32c::crc32c(payload),
        len: payload.len() as u32,
        kind,
        stream,
        chain: 0x0A0B_0C0D,
        lsn,
        position: 0x0102_0304_0506_0708,
        segment: 9,
        mark: 0x0102_0304_0506_0707,
    }
}

/// Every file that the log writes, and every record in it.
#[test]
fn golden_bytes_of_everything_on_disk() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/disk.txt");
    golden.about("the header of each kind of record");
    let (name, all) = sim::variants!(Kind:
        "data" => Kind::Data,
        "forget" => Kind::Forget,
        "mark" => Kind::Mark,
    );
    let headers = [
        header(Kind::Data, 5, 77, b"12345678"),
        header(Kind::Forget, 255, 78, b""),
        header(Kind::Mark, 0, 0, b""),
    ];
    assert_eq!(headers.iter().map(|it| name(&it.kind)).collect::<Vec<_>>(), all);
    for header in headers {
        let mut bytes = [0xEE; 56];
        let crc = header.encode(&mut bytes);
        assert_eq!(RecordHeader::decode(&bytes), Some((header, crc)));
        golden.hold(name(&header.kind), &bytes);
        for bit in 0..56 * 8 {
            let mut rotten = bytes;
            rotten[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(RecordHeader::decode(&rotten), None, "bit {bit} went unnoticed");
        }
    }
    golden.about("the header of a segment, with the rows of streams 0 and 255");
    golden.hold("segment", &segment().encode());
    golden.about("the identity of a node, as init writes it and after its first opening");
    let disk = SimDisk::new();
    let (cluster, node) = (ClusterId(0x1122_3344_5566_7788_99AA_BBCC_DDEE_FF00), NodeId(0x0203));
    init(&disk, cluster, node, &Config::small()).expect("no fault");
    golden.hold("identity", &read_whole(&disk, "identity").expect("a file"));
    let opened = Identity::open(&disk, cluster, node).expect("its own");
    assert_eq!(opened, Identity { cluster, node, incarnation: 1 });
    golden.hold("identity, opened", &read_whole(&disk, "identity").expect("a file"));
    golden.about("a snapshot of stream 7 up to 300, and the same to be carried away");
    let image = Header { index: 300, exported_from: None }.seal(&[b"state"]);
    let snapshots = Snapshots::new(std::sync::Arc::new(disk));
    let saved = snapshots.save(StreamId(7), 300, image).expect("no fault");
    golden.hold(&saved.file(), &snapshots.read(&saved).expect("intact"));
    let header = Header { index: 300, exported_from: Some(cluster) };
    let image = header.seal(&[b"state"]);
    assert_eq!(Header::verify(&image), Ok((header, &b"state"[..])));
    golden.hold("exported", &image);
    golden.end();
}

fn segment() -> SegmentHeader {
    let mut table = vec![Row::default(); crate::MAX_STREAMS];
    table[0] = Row { keep: 3, next: 9 };
    table[255] = Row { keep: 1, next: 2 };
    SegmentHeader {
        cluster: ClusterId(0x1122_3344_5566_7788_99AA_BBCC_DDEE_FF00),
        node: NodeId(0x0203),
        segment: 9,
        previous: 8,
        oldest: 6,
        first: 1000,
        chain: 0x0A0B_0C0D,
        incarnation: 4,
        len: 64 << 10,
        table,
    }
}

#[test]
fn any_byte_of_a_segment_header_counts() {
    let header = segment();
    let bytes = header.encode();
    assert_eq!(bytes.len(), SEGMENT_HEADER);
    assert!(matches!(SegmentHeader::decode(&bytes), Front::Begun(back) if *back == header));
    for byte in (0..SEGMENT_HEADER).filter(|byte| !(8..12).contains(byte)) {
        let mut rotten = bytes.clone();
        rotten[byte] ^= 0x10;
        assert!(matches!(SegmentHeader::decode(&rotten), Front::NotBegun), "byte {byte}");
    }
    let mut newer = bytes;
    newer[8] = 2;
    assert!(matches!(SegmentHeader::decode(&newer), Front::Unknown(2)));
}
