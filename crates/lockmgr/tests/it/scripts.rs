//! Golden scripts of the lock table.

use std::{error::Error, time::Duration};

use goldenscript::{Command as Line, Context, Runner};
use lockmgr::{
    Acquire, Birth, Command, Grant, MAX_TERM, News, Owner, Patience, Refusal, Release, Reply,
    RequestNo, Rule, Table, Terms, Ticket, Token, Want, Why,
};
use protocol::Time;

#[test]
fn scripts_print_what_their_files_say() {
    let new = || Script { table: Table::fenced(Rule::Detect), now: Time::ZERO, requests: 0 };
    sim::run_scripts("tests/scripts", new);
}

struct Script {
    table: Table,
    now: Time,
    requests: u64,
}

impl Script {
    /// Parses a line such as `ask 1 k=X j=S for=5`. Times are in seconds.
    fn command(&mut self, line: &Line) -> Result<Command, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut number = |key| args.take_key(key).map(str::parse::<u64>).transpose();
        if line.name == "open" {
            let lease = number("lease")?.map_or(MAX_TERM, Duration::from_secs);
            let delay = Duration::from_secs(number("delay")?.unwrap_or(0));
            return Ok(Command::Open(Terms { delay, ..Terms::session(lease) }));
        }
        let (request, wait, token) = (number("number")?, number("for")?, number("token")?);
        self.requests += u64::from(matches!(&*line.name, "ask" | "release") && request.is_none());
        let owner = args.next_pos().ok_or("missing owner")?;
        let (client, attempt) = owner.split_once('.').unwrap_or((owner, "0"));
        let owner = Owner { client: client.parse()?, number: attempt.parse()? };
        let ticket = Ticket { owner, request: RequestNo(request.unwrap_or(self.requests)) };
        let command = match &*line.name {
            "enter" => {
                let birth = Birth(args.next_pos().ok_or("missing birth")?.parse()?);
                Command::Enter { owner, birth, terms: Terms::TRANSACTION }
            }
            "ask" => {
                let patience = wait.map(Duration::from_secs).map_or(Patience::Try, Patience::For);
                let mut wants = Vec::new();
                while let Some((name, mode)) = args.next_key() {
                    wants.push(Want::new(name, mode.parse()?));
                }
                Command::Acquire(Acquire { ticket, wants, patience })
            }
            "release" => {
                let name = args.next_pos().ok_or("missing name")?.into();
                Command::Release(Release { ticket, name, token: token.map(Token) })
            }
            "cancel" => Command::Cancel { ticket, why: Why::Asked },
            "pin" => Command::Pin(owner),
            "leave" => Command::Leave(owner),
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(command)
    }
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Box<dyn Error>> {
        let (mut lines, mut news) = (Vec::new(), Vec::new());
        match (&*line.name, line.consume_args().next_pos()) {
            ("rule", Some(rule)) => self.table = Table::fenced(rule.parse()?),
            ("pass", Some(millis)) => {
                self.now = self.now.plus(Duration::from_millis(millis.parse()?));
                self.table.advance(self.now, &mut news);
            }
            _ => {
                let command = self.command(line)?;
                lines.push(describe(self.table.apply(self.now, command, &mut news)));
            }
        }
        lines.extend(news.into_iter().map(|one| match one {
            News::Granted(to, grants) => format!("to {to}: {}", describe(Reply::Granted(grants))),
            News::Refused(to, why) => format!("to {to}: {}", describe(Reply::Refused(why))),
            News::Lost(to, why) => format!("to {to}: lost all: {}: {why}", variant(&why)),
        }));
        Ok(lines.join("\n"))
    }
}

fn describe(reply: Reply) -> String {
    let grant = |Grant { name, mode, token }| {
        format!("{name} in {mode} by token {}", token.map_or(0, |token| token.0))
    };
    match reply {
        Reply::Opened(owner) => format!("session {owner}"),
        Reply::Granted(grants) => {
            format!("granted {}", grants.into_iter().map(grant).collect::<Vec<_>>().join(", "))
        }
        Reply::Refused(refusal) => format!("refused: {}: {refusal}", variant(&refusal)),
        Reply::Waiting => "waits".into(),
        Reply::Done => "done".into(),
    }
}

pub(crate) fn variant(refusal: &Refusal) -> String {
    format!("{refusal:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}
