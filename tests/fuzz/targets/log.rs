//! The parts of the input are the files of a data directory, each after a byte that names it.
//!
//! The target computes their checksums. A log that opens must keep its records and accept another.

#![no_main]

use std::sync::Arc;

use cluster::storage::{NODE_FILE, NodeFile};
use crc32c::{crc32c, crc32c_append};
use protocol::{DiskId, Log, Lsn, NodeId};
use wal::{
    Config, Disk, NodeStorage, SimDisk,
    directory::{CLUSTER_FILE, IDENTITY_FILE},
    format::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN},
    internals::MIN_SEGMENT_BYTES,
};

const ME: NodeId = NodeId(1);
const CONFIG: Config = Config {
    segment_bytes: MIN_SEGMENT_BYTES,
    first_segment_bytes: MIN_SEGMENT_BYTES,
    pool_segments: 0,
    inline: true,
};
/// The part of a segment's header that is in the input: its fields, without the padding.
const SHORT_HEADER_LEN: usize = 120;

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    let disk = directory(input);
    if let Ok(file) = NodeFile::read(&*disk) {
        wal::directory::write_atomically(&*disk, NODE_FILE, &file.encode()).unwrap();
        assert_eq!(NodeFile::read(&*disk).unwrap().encode(), file.encode());
    }
    _ = wal::internals::verify(&*disk);

    let Ok(mut storage) = NodeStorage::open_on(disk.clone(), ME, CONFIG) else { return };
    let mut expected = storage.recovered.clone();
    expected.records.push(b"record".into());
    append(&mut storage, expected.last_lsn());
    drop(storage);
    if let Ok(reopened) = NodeStorage::open_on(disk, ME, CONFIG) {
        assert_eq!(reopened.recovered, expected);
    }
});

fn append(storage: &mut NodeStorage, lsn: Lsn) {
    storage.log.append(b"record");
    storage.log.submit();
    wal::await_durable(&mut storage.log, lsn).unwrap();
}

fn file_name(tag: u8) -> String {
    match tag {
        b'i' => IDENTITY_FILE.into(),
        b'c' => CLUSTER_FILE.into(),
        b'n' => NODE_FILE.into(),
        segment => format!("wal-{segment:012}"),
    }
}

fn directory(input: &[u8]) -> Arc<SimDisk> {
    let disk = Arc::new(SimDisk::new());
    let mut chain = 0;
    for (tag, file) in fuzz::parts(input).into_iter().filter_map(<[u8]>::split_first) {
        let mut file = file.to_vec();
        match (tag, file.len()) {
            (b'i', 16..) => {
                file[12..16].fill(0);
                set(&mut file, 12, crc32c);
            }
            (b'c', 4..) => set(&mut file, 0, |file| crc32c(&file[4..])),
            (b'n', 16..) => set(&mut file, 12, |file| crc32c(&file[16..])),
            (_, SHORT_HEADER_LEN..) => file = segment(&file, &mut chain),
            _ => {}
        }
        wal::directory::write_atomically(&*disk, &file_name(*tag), &file).unwrap();
    }
    disk
}

/// Pads a segment and sets its checksums. `chain` is the checksum of the latest record.
fn segment(short: &[u8], chain: &mut u32) -> Vec<u8> {
    let (header, records) = short.split_at(SHORT_HEADER_LEN);
    let mut file = vec![0; SEGMENT_HEADER_LEN];
    file[..SHORT_HEADER_LEN].copy_from_slice(header);
    set(&mut file, 72, |_| *chain);
    set(&mut file, 12, |file| crc32c_append(crc32c(&file[..12]), &file[16..]));
    file.extend([records, &[0; MIN_SEGMENT_BYTES as usize - SEGMENT_HEADER_LEN]].concat());

    let mut rest = &mut file[SEGMENT_HEADER_LEN..];
    // Byte 12 is the kind of a record, which is never 0.
    while let Some(header) = rest.split_off_mut(..FRAME_HEADER_LEN)
        && header[12] != 0
    {
        let len = u32::from_le_bytes(header[8..12].try_into().unwrap()) as usize;
        let payload = rest.split_off_mut(..len.next_multiple_of(8)).unwrap_or_default();
        set(header, 4, |_| crc32c(payload));
        set(header, 20, |_| *chain);
        *chain = crc32c(&header[4..]);
        set(header, 0, |_| *chain);
    }
    file
}

fn set(bytes: &mut [u8], offset: usize, checksum: impl FnOnce(&[u8]) -> u32) {
    let checksum = checksum(bytes).to_le_bytes();
    bytes[offset..][..checksum.len()].copy_from_slice(&checksum);
}

/// Reverses [`directory`].
fn to_input(disk: &dyn Disk) -> Vec<u8> {
    let files = (0..=u8::MAX).filter_map(|tag| {
        let mut file = wal::directory::read_file(disk, &file_name(tag)).ok()?;
        if file.len() > SEGMENT_HEADER_LEN {
            file.drain(SHORT_HEADER_LEN..SEGMENT_HEADER_LEN);
            file.truncate(SHORT_HEADER_LEN.max(file.iter().rposition(|byte| *byte != 0)? + 1));
        }
        Some([vec![tag], file].concat())
    });
    files.collect::<Vec<_>>().join(fuzz::SEPARATOR)
}

fn init() {
    let node = [vec![b'n'], fuzz::golden("cluster", "node").pop().unwrap()].concat();
    NodeFile::read(&*directory(&node)).expect("the seed is valid");

    let disk = Arc::new(SimDisk::new());
    let mut seeds = vec![node];
    wal::init(&*disk, DiskId(1), ME, &CONFIG).unwrap();
    let mut storage = NodeStorage::open_on(disk.clone(), ME, CONFIG).unwrap();
    for lsn in 1..=4 {
        append(&mut storage, Lsn(lsn));
        let seed = to_input(&*disk);
        let opened = NodeStorage::open_on(directory(&seed), ME, CONFIG).expect("the seed is valid");
        assert_eq!(opened.recovered.last_lsn(), Lsn(lsn));
        seeds.push(seed);
        storage.wal.as_ref().unwrap().rotate();
        storage.log.truncate_prefix(Lsn(lsn));
    }
    fuzz::seed("log", seeds);
}
