//! The format of a backup, which is the same for all stores and is written and read as a stream.
//!
//! ```text
//! file    = "SYNODBAK" version:u32 record(header) record(key, value, deadline)* trailer
//! record  = length:u32 bytes
//! trailer = 0:u32 keys:u64 checksum:u32
//! ```
//!
//! Integers are little-endian, and records are encoded by [`protocol::codec`]. The checksum is the
//! CRC-32C of all bytes before it. Nothing may follow it.
//!
//! A program takes a backup that `synod restore` reads like this:
//!
//! ```
//! use cluster::backup::{Header, Put, Reader, Writer};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let config = cluster::Config { listen: "127.0.0.1:0".into(), ..cluster::Config::new(&dir) };
//! # let node = cluster::Node::start(config).await?;
//! # let timeout = std::time::Duration::from_secs(60);
//! # let client = cluster::Client::connect(node.addr()).await?.with_timeout(timeout);
//! client.put("ada", "100").await?;
//!
//! let mut backup = client.store().backup().await?;
//! let header = Header {
//!     cluster: Default::default(),
//!     time: std::time::SystemTime::now().into(),
//!     summary: backup.summary(),
//!     last_token: client.locks().skip_tokens(lockmgr::Token(0), timeout).await?,
//! };
//!
//! let mut file = Vec::new();
//! let mut writer = Writer::new(&mut file, header)?;
//! while let Some(page) = backup.next_page().await? {
//!     for (key, entry) in page {
//!         writer.add(&Put { key, value: entry.value, deadline: entry.deadline })?;
//!     }
//! }
//! writer.finish()?;
//!
//! let (mut reader, _) = Reader::open(&file[..])?;
//! let ada = Put { key: "ada".into(), value: "100".into(), deadline: None };
//! assert_eq!(reader.next_key()?, Some(ada));
//! assert_eq!(reader.next_key()?, None);
//! # Ok(())
//! # }
//! ```

use std::io::{self, BufReader, BufWriter, Read, Write};

pub use datastore::Put;
use datastore::{BackupSummary, MAX_KEY, MAX_VALUE, Timestamp};
use lockmgr::Token;
use protocol::{ClusterId, codec};

/// The first bytes of every backup.
pub const MAGIC: &[u8; 8] = b"SYNODBAK";
/// The version of the format that this build writes and reads.
pub const FORMAT_VERSION: u32 = 1;
/// Enough for the largest key and value, their lengths and a deadline.
const MAX_RECORD_BYTES: u64 = (MAX_KEY + MAX_VALUE + 64) as u64;
const BUFFER_BYTES: usize = 256 << 10;

/// The origin of a backup.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// The cluster, which only labels the file.
    pub cluster: ClusterId,
    /// When the backup was taken, by the clock of the machine that took it.
    pub time: Timestamp,
    /// The number of keys, and the highest version that the store had issued.
    pub summary: BackupSummary,
    /// The highest fencing token that the store had issued, or 0 if it has no lock service.
    pub last_token: Token,
}

impl Header {
    /// Returns the token above which a store continues if this backup is restored into it at `now`.
    ///
    /// The result is at least [`last_token`](Self::last_token), whatever the clocks say. But resources may
    /// have seen later tokens too, and no store issues a token in every microsecond. So the result is the
    /// greater of two bounds:
    ///
    /// - `last_token` plus the backup's age in microseconds exceeds what the old store has issued since
    ///   the backup. A backup with the token 500 that is two seconds old has the bound 2,000,500.
    /// - `now` in microseconds exceeds the tokens of a store that was restored earlier, unless a
    ///   [recovery](crate::recovery) has skipped tokens after that restore.
    ///
    /// Adding `now` to `last_token` would be simpler. But five restores in a row would then pass 2⁵³, beyond
    /// which JavaScript and Lua cannot tell tokens apart.
    #[must_use]
    pub fn token_floor(&self, now: Timestamp) -> Token {
        let age = now.0.saturating_sub(self.time.0);
        Token(self.last_token.0.saturating_add(age).max(now.0))
    }
}

/// What has been written or read so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The number of keys.
    pub keys: u64,
    /// The number of bytes of the file.
    pub bytes: u64,
    /// The CRC-32C of these bytes, without the one in the trailer.
    pub checksum: u32,
}

impl Totals {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }

    /// Returns the totals of a whole file, given those of all bytes before its checksum.
    fn with_checksum(self) -> Self {
        Self { bytes: self.bytes + size_of_val(&self.checksum) as u64, ..self }
    }
}

/// Writes a backup. Without [`finish`](Self::finish), the output is refused as incomplete.
pub struct Writer<W: Write> {
    output: BufWriter<W>,
    totals: Totals,
}

impl<W: Write> Writer<W> {
    /// Begins a backup with its header.
    pub fn new(output: W, header: Header) -> io::Result<Self> {
        let output = BufWriter::with_capacity(BUFFER_BYTES, output);
        let mut writer = Self { output, totals: Totals::default() };
        writer.write(MAGIC)?;
        writer.write(&FORMAT_VERSION.to_le_bytes())?;

        let Header { cluster, time, summary, last_token } = header;
        let record = codec::encode(&(cluster, time, summary, last_token), MAX_RECORD_BYTES);
        writer.write_record(&record.map_err(io::Error::other)?)?;
        Ok(writer)
    }

    /// Writes one key.
    pub fn add(&mut self, put: &Put) -> io::Result<()> {
        self.totals.keys += 1;
        self.write_record(&codec::encode(put, MAX_RECORD_BYTES).map_err(io::Error::other)?)
    }

    /// Returns the totals so far.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Writes the trailer, and flushes the output.
    pub fn finish(mut self) -> io::Result<Totals> {
        self.write_record(&[])?;
        self.write(&self.totals.keys.to_le_bytes())?;
        self.output.write_all(&self.totals.checksum.to_le_bytes())?;
        self.output.flush()?;
        Ok(self.totals.with_checksum())
    }

    fn write_record(&mut self, record: &[u8]) -> io::Result<()> {
        self.write(&(record.len() as u32).to_le_bytes())?;
        self.write(record)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.totals.add(bytes);
        self.output.write_all(bytes)
    }
}

/// The reason why an input cannot be used as a backup.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The input cannot be read.
    #[error("the backup cannot be read: {0}")]
    Io(io::Error),
    /// The input is not a backup.
    #[error("the input is not a backup")]
    Foreign,
    /// The backup has this version of the format.
    #[error("the backup has format version {0} and this program reads version {FORMAT_VERSION}")]
    OtherVersion(u32),
    /// The input ends before its trailer does.
    #[error("the end of the backup is missing")]
    Incomplete,
    /// The input was changed, as this clause says.
    #[error("the backup is damaged: {0}")]
    Damaged(&'static str),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Incomplete,
            _ => Self::Io(error),
        }
    }
}

const INVALID_RECORD: ReadError = ReadError::Damaged("a record is invalid");

/// Reads a backup. It is verified only once [`next_key`](Self::next_key) returns `None`.
pub struct Reader<R> {
    input: BufReader<R>,
    totals: Totals,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub fn open(input: R) -> Result<(Self, Header), ReadError> {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        let mut reader = Self { input, totals: Totals::default() };

        // Byte by byte, so that a short file of another kind does not count as incomplete.
        for expected in MAGIC {
            if reader.read()? != [*expected] {
                return Err(ReadError::Foreign);
            }
        }
        let version = u32::from_le_bytes(reader.read()?);
        if version != FORMAT_VERSION {
            return Err(ReadError::OtherVersion(version));
        }

        let header = codec::decode(&reader.read_record()?, MAX_RECORD_BYTES);
        let (cluster, time, summary, last_token) = header.map_err(|_| INVALID_RECORD)?;
        Ok((reader, Header { cluster, time, summary, last_token }))
    }

    /// Returns the next key, or `None` after the last. Do not call it again after that.
    pub fn next_key(&mut self) -> Result<Option<Put>, ReadError> {
        let record = self.read_record()?;
        if record.is_empty() {
            self.read_trailer()?;
            return Ok(None);
        }

        self.totals.keys += 1;
        let put: Put = codec::decode(&record, MAX_RECORD_BYTES).map_err(|_| INVALID_RECORD)?;
        if put.key.len() > MAX_KEY || put.value.len() > MAX_VALUE {
            return Err(INVALID_RECORD);
        }
        Ok(Some(put))
    }

    /// Returns the totals so far.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    fn read_trailer(&mut self) -> Result<(), ReadError> {
        let keys = u64::from_le_bytes(self.read()?);
        // The checksum does not cover itself, so the totals are taken before it is read.
        let totals = self.totals.with_checksum();
        let checksum = u32::from_le_bytes(self.read()?);
        if keys != totals.keys || checksum != totals.checksum {
            return Err(ReadError::Damaged("its checksum does not match"));
        }
        self.totals = totals;

        match self.input.by_ref().bytes().next().transpose()? {
            Some(_) => Err(ReadError::Damaged("other data follows its end")),
            None => Ok(()),
        }
    }

    fn read_record(&mut self) -> Result<Vec<u8>, ReadError> {
        let length = u32::from_le_bytes(self.read()?);
        if u64::from(length) > MAX_RECORD_BYTES {
            return Err(INVALID_RECORD);
        }
        let mut record = vec![0; length as usize];
        self.input.read_exact(&mut record)?;
        self.totals.add(&record);
        Ok(record)
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        self.totals.add(&bytes);
        Ok(bytes)
    }
}
