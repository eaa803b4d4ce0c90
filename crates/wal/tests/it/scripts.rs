//! Runs the golden scripts in `tests/scripts` against a log on a simulated disk.
//!
//! - `append PAYLOAD...` writes and syncs the records as one batch.
//! - `flush_mark` writes a record that proves all earlier ones durable, as an idle log would.
//! - `flip_bit FRAME` corrupts the payload of a record.
//! - `restart` simulates power loss and reopens the log.
//! - `dump` lists the valid records.

use std::error::Error;

use goldenscript::{Command, Context, Runner};
use protocol::{Log, Lsn};
use wal::await_durable;
use wal::format::FRAME_HEADER_LEN;
use wal::internals::{FrameBody, InspectedFrame};
use wal::{FileLog, OpenError, SimDisk, internals::inspect};

use super::{inline_config, open_sim, try_open_sim};

type ScriptResult = Result<String, Box<dyn Error>>;

struct Harness {
    disk: SimDisk,
    log: FileLog,
}

impl Harness {
    fn append(&mut self, command: &Command) -> ScriptResult {
        let mut args = command.consume_args();
        while let Some(payload) = args.next_pos() {
            self.log.append(payload.as_bytes());
        }
        self.log.submit();
        Ok(format!("durable up to LSN {}", await_durable(&mut self.log, Lsn(1))?.0))
    }

    fn flip_bit(&self, frame_number: u64) -> ScriptResult {
        inspect(&self.disk, &mut |entry| {
            if entry.frame_number == frame_number {
                self.disk.flip_bits(entry.file, entry.offset + FRAME_HEADER_LEN as u64, 1);
            }
        })?;
        Ok(String::new())
    }

    fn restart(&mut self) -> ScriptResult {
        self.disk.crash(0);
        match try_open_sim(&self.disk, inline_config()) {
            Ok((log, recovered)) => {
                self.log = log;
                let payloads = recovered.records.join(&b' ');
                Ok(format!("recovered {}", payloads.escape_ascii()))
            }
            Err(OpenError::Corrupt { corruption, .. }) => Ok(format!(
                "corruption at frame {}: {}",
                corruption.frame_number, corruption.reason
            )),
            Err(error) => Err(error.into()),
        }
    }

    fn dump(&self) -> ScriptResult {
        let mut lines = Vec::new();
        inspect(&self.disk, &mut |entry| lines.push(describe(entry)))?;
        Ok(lines.join("\n"))
    }
}

fn describe(entry: &InspectedFrame<'_>) -> String {
    let InspectedFrame { file, offset, frame_number, durable_mark, body } = entry;
    let body = match body {
        FrameBody::Data { payload, .. } => payload.escape_ascii().to_string(),
        other => format!("({other:?})"),
    };
    format!("{file} byte {offset}: frame={frame_number} durable_mark={durable_mark} {body}")
}

impl Runner for Harness {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult {
        match (&*command.name, command.consume_args().next_pos()) {
            ("append", Some(_)) => self.append(command),
            ("flush_mark", None) => {
                self.log.wal().flush_mark();
                Ok(String::new())
            }
            ("flip_bit", Some(frame_number)) => self.flip_bit(frame_number.parse()?),
            ("restart", None) => self.restart(),
            ("dump", None) => self.dump(),
            (name, _) => Err(format!("invalid command {name}").into()),
        }
    }
}

#[test]
fn golden_scripts_match_recorded_output() {
    simulator::run_scripts("tests/scripts", || {
        let disk = SimDisk::new();
        let (log, _) = open_sim(&disk, inline_config());
        Harness { disk, log }
    });
}
