//! `synod wal`: looking at a node's log. Read only, without a lock: a running server is neither
//! hindered nor a hindrance.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{Args, Subcommand};
use serde_json::json;
use wal::{
    OpenError, RealDisk, Report, Snapshots, Verdict,
    survey::{Entry, StreamReport, What},
};

use crate::{
    cli::Format,
    company,
    failure::{Exit, Failure},
    print, records,
};

/// Characters of a record that `dump` prints, except as JSON.
const SHOWN_CHARS: usize = 400;

/// `synod wal`
#[derive(Args, Clone, Debug)]
pub struct LogTool {
    /// What to look at.
    #[command(subcommand)]
    pub what: Looking,
}

/// What can be done with a log.
#[derive(Clone, Debug, Subcommand)]
pub enum Looking {
    /// Show every record, in order.
    #[command(after_help = "Example:\n  synod wal dump data/1 -o json")]
    Dump {
        /// The directory of a node; its server may be running.
        #[arg(env = "SYNOD_DATA")]
        dir: PathBuf,
        /// Only the records of this stream.
        #[arg(long, env = "SYNOD_STREAM")]
        stream: Option<u32>,
    },
    /// Check the log and list its streams and snapshots. Exits with 1 if the log is corrupt; a torn
    /// last batch is no error.
    #[command(after_help = "Example:\n  synod wal verify data/1")]
    Verify {
        /// The directory of a node; its server may be running.
        #[arg(env = "SYNOD_DATA")]
        dir: PathBuf,
    },
}

/// `synod wal`
///
/// # Errors
///
/// If there is no log, or it is corrupt or cannot be read.
pub fn run(flags: &LogTool, format: Format) -> Result<(), Failure> {
    match &flags.what {
        Looking::Dump { dir, stream } => dump(dir, *stream, format),
        Looking::Verify { dir } => verify(dir, format),
    }
}

/// What is wrong with a directory, for somebody who only wanted to look.
pub(crate) fn trouble(dir: &Path, error: OpenError) -> Failure {
    match error {
        OpenError::Empty { .. } => {
            let dir = dir.display();
            let why =
                format!("{dir} holds no node: name a directory that `synod init --data` made");
            Failure::new(Exit::Environment, why)
        }
        error @ OpenError::HalfCreated { .. } => Failure::new(Exit::Environment, error),
        error => Failure::new(Exit::Failed, error),
    }
}

/// Returns the verdict in words, or the failure if the log is corrupt.
fn verdict(dir: &Path, report: &Report) -> Result<String, Failure> {
    match &report.verdict {
        Verdict::Clean => Ok("clean".to_owned()),
        Verdict::TornTail { file, offset } => Ok(format!(
            "torn tail in {file} at byte {offset}: the last batch is incomplete and was not acknowledged"
        )),
        Verdict::Corrupt(damage) => {
            let next = "restore the file from a copy, or replace the node";
            let why = format!("the log in {} is corrupt: {damage}; {next}", dir.display());
            Err(Failure::new(Exit::Failed, why))
        }
    }
}

fn verify(dir: &Path, format: Format) -> Result<(), Failure> {
    let report = wal::verify_dir(dir).map_err(|error| trouble(dir, error))?;
    let Report { identity, segments, spares, position, mark, .. } = report;
    let (node, cluster, life) = (identity.node.0, identity.cluster.0, identity.incarnation);
    let mut lines = vec![
        format!("node {node} of cluster {cluster}, life {life}"),
        format!("segments: {segments} in use, {spares} spare"),
        format!("positions: written up to {position}, proven durable up to {mark}"),
    ];
    let store = Snapshots::new(Arc::new(RealDisk::read_only(dir)));
    let mut streams = Vec::new();
    for &StreamReport { stream, first, records, live_bytes } in &report.streams {
        lines
            .push(format!("{stream}: {records} records from {}, {live_bytes} live bytes", first.0));
        let mut snapshots = Vec::new();
        for snapshot in store.list(stream)? {
            let state =
                store.read(&snapshot).map_or_else(|why| why.to_string(), |_| "sound".into());
            lines.push(format!("  snapshot below slot {}: {state}", snapshot.index));
            snapshots.push(json!({"below": snapshot.index, "state": state}));
        }
        streams.push(json!({"stream": stream.0, "first": first.0, "records": records,
            "live_bytes": live_bytes, "snapshots": snapshots}));
    }
    if format != Format::Json {
        return print::line(format!("{}\n{}", verdict(dir, &report)?, lines.join("\n")));
    }
    let (word, place) = match &report.verdict {
        Verdict::Clean => ("clean", json!(null)),
        Verdict::TornTail { file, offset } => ("torn", json!({"file": file, "offset": offset})),
        Verdict::Corrupt(it) => ("corrupt", json!({"file": it.file, "offset": it.offset})),
    };
    print::json(&json!({"verdict": word, "place": place, "node": node, "life": life,
        "cluster": cluster.to_string(), "segments": segments, "spare": spares, "durable": mark,
        "position": position, "live_bytes": report.live_bytes(), "streams": streams}))?;
    verdict(dir, &report).map(drop)
}

fn dump(dir: &Path, only: Option<u32>, format: Format) -> Result<(), Failure> {
    let service = company::service(dir);
    let show = |&Entry { file, offset, position, mark, what }: &Entry<'_>| {
        let (stream, length, content) = match what {
            What::Data { stream, lsn, payload } => {
                let raw = || format!("not understood: {}", payload.escape_ascii());
                let record = records::describe(&service, payload).unwrap_or_else(raw);
                (Some(stream.0), payload.len(), format!("{stream} record {}: {record}", lsn.0))
            }
            What::Forget { stream, keep } => {
                (Some(stream.0), 0, format!("{stream} needs nothing below record {}", keep.0))
            }
            What::Mark => (None, 0, format!("all up to {mark} is durable")),
        };
        match format {
            _ if only.is_some() && stream != only => Ok(()),
            Format::Json => print::json(&json!({"file": file, "offset": offset, "stream": stream,
                "position": position, "durable": mark, "length": length, "content": content})),
            _ => print::line(format!("{file} {offset:>9} {position:>8}  {content:.SHOWN_CHARS$}")),
        }
    };
    let mut shown = Ok(());
    let report = wal::survey_dir(dir, &mut |entry| {
        if shown.is_ok() {
            shown = show(entry);
        }
    });
    shown?;
    eprintln!("{}", verdict(dir, &report.map_err(|error| trouble(dir, error))?)?);
    Ok(())
}
