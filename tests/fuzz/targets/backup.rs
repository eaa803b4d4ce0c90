//! The input is a backup, with or without its checksum. What is accepted must survive a rewrite.

#![no_main]

use cluster::backup::{Header, Put, ReadError, Reader, Writer};

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    let checksum = crc32c::crc32c(input).to_le_bytes();
    let Ok((header, puts)) = read(input).or_else(|_| read(&[input, &checksum].concat())) else {
        return;
    };

    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file, header).unwrap();
    for put in &puts {
        writer.add(put).unwrap();
    }
    writer.finish().unwrap();
    let (_, read_again) = read(&file).unwrap();
    assert_eq!(read_again, puts);
});

fn read(file: &[u8]) -> Result<(Header, Vec<Put>), ReadError> {
    let (mut reader, header) = Reader::open(file)?;
    let puts = std::iter::from_fn(|| reader.next_key().transpose());
    Ok((header, puts.collect::<Result<_, _>>()?))
}

fn init() {
    let file = fuzz::golden("cluster", "backup").remove(0);
    read(&file).expect("the seed is valid");
    fuzz::seed("backup", [&file[..file.len() - size_of::<u32>()]]);
}
