//! `synod load`: writes the lines of a file to a store, with several clients.
//!
//! A hash of the key chooses the client, and each client writes its batches in order, so the last
//! line for a key wins. Every line is a put: after a failure the whole load can be repeated.

use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Read, Seek, Write},
    mem,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use kvpaxos::{MAX_KEY, MAX_VALUE};
use serde_json::{Value, json};
use tokio::{sync::mpsc, task::JoinSet};

use crate::{
    error::{CliError, Exit},
    flags::{ClientFlags, Format},
    output,
    store::{Client, Need, StoreAddr},
};

const MAX_BATCH_LINES: usize = 256;
/// The size limit for the keys and values of a batch. A larger line is sent on its own.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The capacity of each client's queue.
const MAX_QUEUED_BATCHES: usize = 2;
/// Enough for the largest key and value as JSON, with every byte escaped as `\u00XX`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY + MAX_VALUE) + 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// The input format of `synod load`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum InputFormat {
    /// Read lines of key, tab, value. Nothing is escaped: the first tab ends the key.
    Tsv,
    /// Read lines of {"key": ..., "value": ...}, as written by `scan -o json`.
    Json,
}

/// The flags of `synod load`.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadFlags {
    /// Read this file; `-` is standard input.
    file: PathBuf,
    /// Set the input format.
    #[arg(long, env = "SYNOD_FORMAT", default_value = "tsv")]
    format: InputFormat,
    /// Use this many concurrent clients.
    #[arg(long, short, env = "SYNOD_CLIENTS", default_value_t = 8)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    clients: u16,
    #[command(flatten)]
    client: ClientFlags,
}

type Batch = Vec<(Bytes, Bytes)>;

pub(crate) async fn run(flags: &LoadFlags, format: Format) -> Result<(), CliError> {
    let start = Instant::now();
    // The low bits are left free for each client's number.
    let seed = u64::from(std::process::id()) << 16;
    let connections = StoreAddr::find(&flags.client, Need::Keys).await?.connect(seed)?;
    let mut writers = JoinSet::new();
    let mut queues = Vec::new();
    for number in 0..flags.clients {
        let (queue, batches) = mpsc::channel(MAX_QUEUED_BATCHES);
        let client = Client::new(&connections, seed + u64::from(number), flags.client.timeout);
        writers.spawn(write_batches(client, batches));
        queues.push(queue);
    }
    let file = flags.file.clone();
    let input_format = flags.format;
    let reader =
        std::thread::Builder::new().spawn(move || read_batches(&file, input_format, &queues))?;
    let mut lines = 0;
    while let Some(written) = writers.join_next().await {
        lines += written.expect("a writer does not panic").map_err(|error| {
            let message =
                format!("a batch failed ({error}); others may have been applied: repeat the load");
            CliError::new(Exit::Unknown, message)
        })?;
    }
    // The writers end only after the reader has dropped their queues.
    reader.join().expect("the reader does not panic").map_err(|CliError { exit, message }| {
        CliError::new(
            // `Environment` would claim that nothing was applied.
            if exit == Exit::Environment && lines > 0 { Exit::Unknown } else { exit },
            format!("{}: {message}; {lines} lines are loaded", flags.file.display()),
        )
    })?;
    let seconds = start.elapsed().as_secs_f64();
    match format {
        Format::Json => output::print_json(&json!({"loaded": lines, "seconds": seconds})),
        _ => output::print_line(format!("loaded {lines} lines in {seconds:.1} s")),
    }
}

/// Writes batches until the queue is closed, and returns the number of lines.
async fn write_batches(
    mut client: Client,
    mut batches: mpsc::Receiver<Batch>,
) -> Result<usize, CliError> {
    let mut lines = 0;
    while let Some(batch) = batches.recv().await {
        lines += batch.len();
        client.put_batch(batch).await?;
    }
    client.drain().await;
    Ok(lines)
}

/// Distributes the lines of `file` over the queues, up to the first invalid line.
fn read_batches(
    file: &Path,
    input_format: InputFormat,
    queues: &[mpsc::Sender<Batch>],
) -> Result<(), CliError> {
    let input: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(std::io::stdin()),
        false => Box::new(File::open(file)?),
    };
    let (mut input, is_crlf) = detect_line_ends(BufReader::with_capacity(MAX_BATCH_BYTES, input))?;
    // For each client: its unsent batch and the batch's size in bytes.
    let mut pending = vec![(Batch::new(), 0); queues.len()];
    let send = |client: usize, batch: Batch| match batch.is_empty() {
        true => Ok(()),
        false => queues[client].blocking_send(batch).map_err(|_| CliError::silent(Exit::Unknown)),
    };
    let mut line_number = 0_u64;
    let result = loop {
        line_number += 1;
        let mut line = read_line(&mut input)?;
        if line_number == 1 && line.starts_with(BYTE_ORDER_MARK) {
            eprintln!("removing the byte order mark at the start of the input");
            line.drain(..BYTE_ORDER_MARK.len());
        }
        if is_crlf && line.ends_with(b"\r\n") {
            line.remove(line.len() - 2);
        }
        let (key, value) = match &line[..] {
            b"" => break Ok(()),
            b"\n" => continue,
            _ => match parse_line(line, input_format) {
                Ok(pair) => pair,
                Err(error) => {
                    break Err(CliError::new(error.exit, format!("line {line_number}: {error}")));
                }
            },
        };
        let client = crc32c::crc32c(&key) as usize % queues.len();
        let size = key.len() + value.len();
        let (batch, bytes) = &mut pending[client];
        if batch.len() == MAX_BATCH_LINES || *bytes + size > MAX_BATCH_BYTES {
            send(client, mem::take(batch))?;
            *bytes = 0;
        }
        *bytes += size;
        batch.push((key, value));
    };
    pending.into_iter().enumerate().try_for_each(|(client, (batch, _))| send(client, batch))?;
    result
}

/// Reads a line with its line end. Stops one byte beyond [`MAX_LINE_BYTES`].
fn read_line(input: &mut impl BufRead) -> std::io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// Returns the whole input again, and whether every line end in it has a carriage return.
///
/// Reads ahead until a line lacks the carriage return. These lines are buffered in memory, or in a
/// temporary file if there are many.
fn detect_line_ends(mut input: impl BufRead) -> std::io::Result<(impl BufRead, bool)> {
    let mut ahead = BufWriter::new(tempfile::spooled_tempfile(MAX_LINE_BYTES));
    let mut is_crlf = false;
    loop {
        let line = read_line(&mut input)?;
        ahead.write_all(&line)?;
        if line.ends_with(b"\n") {
            is_crlf = line.ends_with(b"\r\n");
        }
        if !line.ends_with(b"\r\n") {
            break;
        }
    }
    if is_crlf {
        eprintln!("removing the carriage return at the end of every line");
    }
    let mut ahead = ahead.into_inner()?;
    ahead.rewind()?;
    Ok((BufReader::new(ahead).chain(input), is_crlf))
}

fn parse_line(mut line: Vec<u8>, input_format: InputFormat) -> Result<(Bytes, Bytes), CliError> {
    let check_size = |part: &str, bytes: &[u8], limit: usize| match bytes.len() <= limit {
        true => Ok(()),
        false => Err(CliError::new(Exit::Refused, format!("the {part} exceeds {limit} bytes"))),
    };
    check_size("line", &line, MAX_LINE_BYTES)?;
    line.pop_if(|last| *last == b'\n');
    let line = Bytes::from(line);
    let pair = match input_format {
        InputFormat::Tsv => {
            let tab = line.iter().position(|byte| *byte == b'\t');
            let pair = tab.map(|tab| (line.slice(..tab), line.slice(tab + 1..)));
            pair.ok_or("there is no tab between key and value (JSON needs --format json)")
        }
        InputFormat::Json => {
            let object: Value = serde_json::from_slice(&line).unwrap_or_default();
            let field = |name: &str| histcheck::bytes_from_json(object.get(name)?).map(Bytes::from);
            field("key").zip(field("value")).ok_or("expected an object with a key and a value")
        }
    };
    let (key, value) = pair.map_err(CliError::usage)?;
    check_size("key", &key, MAX_KEY)?;
    check_size("value", &value, MAX_VALUE)?;
    Ok((key, value))
}

pub(crate) const HELP: &str = "\
Examples:
  synod load dump.jsonl --format json --clients 16
  zcat pairs.tsv.gz | synod load -

The last line for a key wins. If the load stops, repeat it: that is harmless as long as no other
client writes these keys. A byte order mark is removed, and so are carriage returns if every line
ends with one.";
