//! `synod load`: writes the lines of a file to a store, with several clients.
//!
//! A hash of the key chooses the client, and each client writes its batches in order, so the last
//! line for a key wins. Every line is a put: after a failure the whole load can be repeated.
//! `synod restore` writes in the same way. The lines of `synod node export` are [merged](merge) instead.

mod merge;

use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Read, Seek, Write},
    mem,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use cluster::backup::{self, Put};
use datastore::{Entry, MAX_KEY, MAX_VALUE, Restore, RestoreError, Version};
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::sleep,
};

use crate::{
    entries::bytes_from_json,
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output,
    service::Service,
    store::{Client, Need, StoreAddr},
};
pub(crate) use merge::Condition;
use merge::{Counts, Merge};

const MAX_BATCH_LINES: usize = 256;
/// The size limit for the keys and values of a batch. A larger line is sent on its own.
const MAX_BATCH_BYTES: usize = 256 << 10;
// A line with a deadline takes two operations, each with the key.
const _: () = assert!(2 * MAX_BATCH_LINES <= txn2pc::MAX_OPERATIONS);
const _: () = assert!(2 * MAX_BATCH_BYTES <= MAX_VALUE);
/// The capacity of each client's queue.
const MAX_QUEUED_BATCHES: usize = 2;
/// The pause before a refused batch is sent again.
const REFUSAL_PAUSE: Duration = Duration::from_millis(200);
/// Enough for the largest key and value as JSON, with every byte escaped as `\u00XX`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY + MAX_VALUE) + 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The input format of `synod load`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum InputFormat {
    /// Read lines of key, tab, value. Nothing is escaped: the first tab ends the key.
    Tsv,
    /// Read lines of {"key": ..., "value": ...} and an optional "expires_at", as written by
    /// `scan -o json`.
    Json,
}

/// The flags of `synod load`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadFlags {
    /// Read this file; `-` is standard input.
    file: PathBuf,
    /// Set the input format.
    #[arg(long, default_value = "tsv")]
    format: InputFormat,
    #[command(flatten)]
    writers: WriterFlags,
}

/// The flags of a command that writes with several clients.
#[derive(Args, Clone, Debug)]
pub(crate) struct WriterFlags {
    /// Use this many concurrent clients.
    #[arg(long, short, default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: u16,
    #[command(flatten)]
    pub(crate) client: ClientFlags,
}

impl WriterFlags {
    /// Returns the clients, which write as any other client does.
    pub(crate) fn connect(&self, store_addr: &StoreAddr) -> Result<Vec<Writer>, CliError> {
        // The low bits are left free for each client's number.
        let seed = u64::from(std::process::id()) << 16;
        let connections = store_addr.connect(seed)?;
        let client = |number| {
            store_addr.client_over(&connections, seed + u64::from(number), self.client.timeout)
        };
        Ok((0..self.clients).map(|number| Writer::Client(Box::new(client(number)))).collect())
    }

    /// Returns the clients of a restore that has closed the store.
    pub(crate) fn of_restore(&self, restore: &Restore) -> Vec<Writer> {
        (0..self.clients).map(|_| Writer::Restore(restore.clone())).collect()
    }
}

/// One of the clients that write the batches.
pub(crate) enum Writer {
    Client(Box<Client>),
    Restore(Restore),
}

impl Writer {
    async fn write(&mut self, batch: &Batch) -> Result<(), Failure> {
        let error: CliError = match self {
            Self::Client(client) => match client.put_batch(batch.clone()).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            Self::Restore(restore) => match restore.write(batch).await {
                Ok(()) => return Ok(()),
                Err(error @ RestoreError::Refused(_)) => return Err(Failure::Final(error.into())),
                Err(error) => error.into(),
            },
        };
        Err(if error.exit == Exit::Refused {
            Failure::ForNow(error)
        } else {
            Failure::Final(error)
        })
    }
}

/// Why a batch was not written.
enum Failure {
    /// The store has refused it, and may take it later.
    ForNow(CliError),
    Final(CliError),
}

type Batch = Vec<Put>;

pub(crate) async fn run(flags: &LoadFlags, format: Format) -> Result<(), CliError> {
    let start = Instant::now();
    let store_addr = StoreAddr::find(&flags.writers.client, Need::Keys).await?;
    let mut client = store_addr.client(flags.writers.client.timeout)?;
    let layer = client.layer().await?;

    let file = flags.file.clone();
    let input_format = flags.format;
    let (sender, merge) = oneshot::channel();
    let read = move |batches: &mut Batches| {
        let _ = sender.send(read_lines(&file, input_format, layer, batches)?);
        Ok(())
    };
    let writers = flags.writers.connect(&store_addr)?;
    let written = write_all(writers, Duration::ZERO, read).await;
    let Written { count: lines, input } = written.map_err(|error| {
        let message =
            format!("a batch failed ({error}); others may have been applied: repeat the load");
        CliError::new(Exit::Unknown, message)
    })?;
    if let Err(CliError { exit, message }) = input {
        // `Environment` would claim that nothing was applied.
        let exit = if exit == Exit::Environment && lines > 0 { Exit::Unknown } else { exit };
        let message = format!("{}: {message}; {lines} lines are loaded", flags.file.display());
        return Err(CliError::new(exit, message));
    }

    let merge = merge.await.expect("the input was read");
    if !merge.is_empty() {
        let store = client.require(Feature::Expiry).await?;
        let Counts { written, kept, undecided } = merge.run(store.txn2pc()).await?;
        // Standard output has the undecided lines.
        eprintln!("loaded {} lines; {kept} keys are as new in the store", lines + written);
        if undecided > 0 {
            eprintln!(
                "the {undecided} printed lines were NOT loaded, because their keys may have been \
                 deleted or written since: load those of them that you want"
            );
        }
        return Ok(());
    }

    let seconds = start.elapsed().as_secs_f64();
    match format {
        Format::Json => output::print_json(&json!({"loaded": lines, "seconds": seconds})),
        _ => output::print_line(format!("loaded {lines} lines in {seconds:.1} s")),
    }
}

/// The outcome of [`write_all`] if all its batches were written.
pub(crate) struct Written {
    count: usize,
    /// The result of reading the input. After an error, the keys before it are written.
    pub(crate) input: Result<(), CliError>,
}

/// Runs `read` on a thread, and writes the keys that it pushes. Fails if a batch does. A batch that
/// the store refuses is sent again for up to `patience`.
pub(crate) async fn write_all(
    clients: Vec<Writer>,
    patience: Duration,
    read: impl FnOnce(&mut Batches) -> Result<(), CliError> + Send + 'static,
) -> Result<Written, CliError> {
    let mut writers = JoinSet::new();
    let mut batches = Batches(Vec::new());
    for client in clients {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_BATCHES);
        writers.spawn(write_batches(client, receiver, patience));
        batches.0.push(Queue { sender, unsent: Batch::new(), unsent_bytes: 0 });
    }

    let reader = std::thread::Builder::new().spawn(move || {
        let result = read(&mut batches);
        // The keys before an invalid line are written too.
        for queue in &mut batches.0 {
            queue.send()?;
        }
        result
    })?;

    let mut count = 0;
    while let Some(written) = writers.join_next().await {
        count += written.expect("a writer does not panic")?;
    }
    // The writers end only after the reader has dropped their queues.
    Ok(Written { count, input: reader.join().expect("the reader does not panic") })
}

/// Collects keys into batches for the clients.
pub(crate) struct Batches(Vec<Queue>);

/// The batches of one client.
struct Queue {
    sender: mpsc::Sender<Batch>,
    unsent: Batch,
    unsent_bytes: usize,
}

impl Batches {
    /// Adds a key. Blocks while its client's queue is full, and fails if the client has failed.
    pub(crate) fn push(&mut self, put: Put) -> Result<(), CliError> {
        let client = crc32c::crc32c(&put.key) as usize % self.0.len();
        let queue = &mut self.0[client];
        let size = put.key.len() + put.value.len();
        if queue.unsent.len() == MAX_BATCH_LINES || queue.unsent_bytes + size > MAX_BATCH_BYTES {
            queue.send()?;
        }
        queue.unsent_bytes += size;
        queue.unsent.push(put);
        Ok(())
    }
}

impl Queue {
    fn send(&mut self) -> Result<(), CliError> {
        self.unsent_bytes = 0;
        let batch = mem::take(&mut self.unsent);
        if batch.is_empty() {
            return Ok(());
        }
        self.sender.blocking_send(batch).map_err(|_| CliError::silent(Exit::Unknown))
    }
}

/// Writes batches until the queue is closed, and returns the number of lines.
async fn write_batches(
    mut writer: Writer,
    mut batches: mpsc::Receiver<Batch>,
    patience: Duration,
) -> Result<usize, CliError> {
    let mut lines = 0;
    while let Some(batch) = batches.recv().await {
        lines += batch.len();
        let start = Instant::now();
        while let Err(failure) = writer.write(&batch).await {
            match failure {
                Failure::ForNow(_) if start.elapsed() < patience => sleep(REFUSAL_PAUSE).await,
                Failure::ForNow(error) | Failure::Final(error) => return Err(error),
            }
        }
    }
    if let Writer::Client(client) = writer {
        client.drain().await;
    }
    Ok(lines)
}

/// Pushes the lines of `file`, up to the first invalid line. Returns those with a condition instead.
fn read_lines(
    file: &Path,
    input_format: InputFormat,
    layer: Service,
    batches: &mut Batches,
) -> Result<Merge, CliError> {
    let input: Box<dyn Read> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(File::open(file)?)
    };
    let (mut input, line_end) = detect_line_ends(BufReader::with_capacity(MAX_BATCH_BYTES, input))?;

    let mut merge = Merge::default();
    let mut line_number = 0_u64;
    loop {
        line_number += 1;
        let mut line = read_line(&mut input)?;
        if line_number == 1 && line.starts_with(backup::MAGIC) {
            return Err(CliError::usage("this is a backup: use `synod restore`"));
        }
        if line_number == 1 && line.starts_with(BYTE_ORDER_MARK) {
            eprintln!("removing the byte order mark at the start of the input");
            line.drain(..BYTE_ORDER_MARK.len());
        }
        if line_end == LineEnd::CrLf && line.ends_with(b"\r\n") {
            line.remove(line.len() - 2);
        }

        match &line[..] {
            b"" => return Ok(merge),
            b"\n" => {}
            _ => {
                let Line { put, condition } =
                    parse_line(line, input_format, layer).map_err(|error| {
                        CliError::new(error.exit, format!("line {line_number}: {error}"))
                    })?;
                match condition {
                    Some((condition, version)) => {
                        let Put { key, value, deadline } = put;
                        merge.add(key, Entry { value, version, deadline }, condition);
                    }
                    None => batches.push(put)?,
                }
            }
        }
    }
}

/// Reads a line with its line end. Stops one byte beyond [`MAX_LINE_BYTES`].
fn read_line(input: &mut impl BufRead) -> std::io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
    Ok(line)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LineEnd {
    Lf,
    /// Every line end of the input has a carriage return.
    CrLf,
}

/// Returns the whole input again, and how its lines end.
///
/// Reads ahead until a line lacks the carriage return. These lines are buffered in memory, or in a
/// temporary file if there are many.
fn detect_line_ends(mut input: impl BufRead) -> std::io::Result<(impl BufRead, LineEnd)> {
    let mut ahead = BufWriter::new(tempfile::spooled_tempfile(MAX_LINE_BYTES));
    let mut line_end = LineEnd::Lf;
    loop {
        let line = read_line(&mut input)?;
        ahead.write_all(&line)?;
        if line.ends_with(b"\r\n") {
            line_end = LineEnd::CrLf;
            continue;
        }
        // A last line without a line end says nothing about the others.
        if line.ends_with(b"\n") {
            line_end = LineEnd::Lf;
        }
        break;
    }

    if line_end == LineEnd::CrLf {
        eprintln!("removing the carriage return at the end of every line");
    }
    let mut ahead = ahead.into_inner()?;
    ahead.rewind()?;
    Ok((BufReader::new(ahead).chain(input), line_end))
}

/// A line of the input.
struct Line {
    put: Put,
    /// When the line is written, if not always, and the version that it had.
    condition: Option<(Condition, Version)>,
}

fn parse_line(
    mut line: Vec<u8>,
    input_format: InputFormat,
    layer: Service,
) -> Result<Line, CliError> {
    check_size("line", &line, MAX_LINE_BYTES)?;
    line.pop_if(|last| *last == b'\n');

    let line = Bytes::from(line);
    let parsed = match input_format {
        InputFormat::Tsv => parse_tsv(&line).map(|put| Line { put, condition: None }),
        InputFormat::Json => parse_json(&line),
    };
    let parsed = parsed.map_err(CliError::usage)?;

    let put = &parsed.put;
    check_size("key", &put.key, MAX_KEY)?;
    check_size("value", &put.value, MAX_VALUE)?;
    if put.deadline.is_some() {
        Feature::Expiry.check(layer)?;
    }
    Ok(parsed)
}

fn check_size(part: &str, bytes: &[u8], limit: usize) -> Result<(), CliError> {
    if bytes.len() > limit {
        return Err(CliError::new(Exit::Refused, format!("the {part} exceeds {limit} bytes")));
    }
    Ok(())
}

fn parse_tsv(line: &Bytes) -> Result<Put, &'static str> {
    let Some(tab) = line.iter().position(|byte| *byte == b'\t') else {
        return Err("there is no tab between key and value (JSON needs --format json)");
    };
    Ok(Put { key: line.slice(..tab), value: line.slice(tab + 1..), deadline: None })
}

fn parse_json(line: &[u8]) -> Result<Line, &'static str> {
    let object: Value = serde_json::from_slice(line).unwrap_or_default();
    let field = |name: &str| bytes_from_json(object.get(name)?);
    let (Some(key), Some(value)) = (field("key"), field("value")) else {
        return Err("expected an object with a key and a value");
    };

    let deadline = match object.get("expires_at") {
        None | Some(Value::Null) => None,
        Some(time) => {
            let time = humantime::parse_rfc3339(time.as_str().unwrap_or_default())
                .map_err(|_| "expires_at is not a time such as 2030-01-31T12:00:00Z")?;
            Some(time.into())
        }
    };

    let condition = Condition::parse(&object)?;
    Ok(Line { put: Put { key, value, deadline }, condition })
}

pub(crate) const HELP: &str = "\
Examples:
  synod load dump.jsonl --format json --clients 16
  zcat pairs.tsv.gz | synod load -

The last line for a key wins. If the load stops, repeat it: that is harmless as long as no other
client writes these keys. A byte order mark is removed, and so are carriage returns if every line
ends with one.

A line of `synod node export` is written only over an older version of its key. If that cannot be
told, as for a key that the store lacks, the line is printed instead.";
