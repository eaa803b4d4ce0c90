//! Runs the golden scripts in `tests/scripts`: commands for a lock table with their expected
//! output.
//!
//! Locker `2` is a session, `2.1` is transaction 1 of client 2, and `2#6` is request 6 of locker 2.

use std::{error::Error, time::Duration};

use goldenscript::{Command as Line, Context, Runner};
use lockmgr::{
    Acquire, CancelReason, Command, LockRequestId, LockSpec, Locker, LockerOptions, Policy,
    Release, SeqNum, StartTimestamp, Table, Token, WaitPolicy, limits::MAX_DURATION,
};
use protocol::Time;

use crate::describe;

#[test]
fn golden_scripts_match() {
    let new = || Script { table: Table::with_tokens(Policy::Detect), now: Time::ZERO, last_seq: 0 };
    simulator::run_scripts("tests/scripts", new);
}

struct Script {
    table: Table,
    now: Time,
    /// The sequence number for lines without `seq=`. One counter serves all lockers.
    last_seq: u64,
}

impl Script {
    /// Parses a line such as `acquire 1 k=X j=S wait=5`. Times are in seconds.
    fn command(&mut self, line: &Line) -> Result<Command, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut number = |key| args.take_key(key).map(str::parse::<u64>).transpose();
        if line.name == "open" {
            let lease = number("lease")?.map_or(MAX_DURATION, Duration::from_secs);
            let lock_delay = Duration::from_secs(number("delay")?.unwrap_or(0));
            return Ok(Command::Open {
                options: LockerOptions { lock_delay, ..LockerOptions::session(lease) },
                nonce: 0,
            });
        }

        let seq = number("seq")?;
        let wait = number("wait")?;
        let token = number("token")?;
        if matches!(&*line.name, "acquire" | "release") && seq.is_none() {
            self.last_seq += 1;
        }

        let locker = args.next_pos().ok_or("missing locker")?;
        let (client, transaction) = locker.split_once('.').unwrap_or((locker, "0"));
        let locker = Locker { client: client.parse()?, nonce: 0, number: transaction.parse()? };
        let request_id = LockRequestId { locker, seq: SeqNum(seq.unwrap_or(self.last_seq)) };

        let command = match &*line.name {
            "register" => {
                let start_ts =
                    StartTimestamp(args.next_pos().ok_or("missing start timestamp")?.parse()?);
                Command::Register { locker, start_ts, options: LockerOptions::TRANSACTION }
            }
            "acquire" => {
                let wait_policy =
                    wait.map(Duration::from_secs).map_or(WaitPolicy::NoWait, WaitPolicy::Timeout);
                let mut specs = Vec::new();
                while let Some((name, mode)) = args.next_key() {
                    specs.push(LockSpec::new(name, mode.parse()?));
                }
                Command::Acquire(Acquire { request_id, specs, wait_policy })
            }
            "release" => {
                let name = args.next_pos().ok_or("missing name")?.into();
                Command::Release(Release { request_id, name, token: token.map(Token) })
            }
            "cancel" => Command::Cancel { request_id, reason: CancelReason::Requested },
            "prepare" => Command::Prepare(locker),
            "close" => Command::Close(locker),
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(command)
    }
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut lines = Vec::new();
        let mut events = Vec::new();
        match (&*line.name, line.consume_args().next_pos()) {
            ("policy", Some(policy)) => self.table = Table::with_tokens(policy.parse()?),
            ("advance_ms", Some(millis)) => {
                self.now = self.now.plus(Duration::from_millis(millis.parse()?));
                self.table.advance(self.now, &mut events);
            }
            _ => {
                let command = self.command(line)?;
                lines.push(describe::reply(&self.table.apply(self.now, command, &mut events)));
            }
        }
        lines.extend(events.iter().map(describe::event));
        Ok(lines.join("\n"))
    }
}
