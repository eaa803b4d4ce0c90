//! The lock table as a replicated state machine.

#![deny(clippy::disallowed_methods)]

use bytes::Bytes;
use paxosrsm::{Image, StateMachine, machine};
use serde::{Deserialize, Serialize};

use crate::{
    Command, News, Refusal, Reply, Rule, State,
    leader::Leader,
    message::{Answer, Entry, Query},
};

/// The most deadlock victims that one answer reports.
const MAX_VICTIMS: usize = 16;

/// The state of one replica of the lock service.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks {
    pub(crate) state: State,
    /// The number of [`Entry::NewEpoch`] applied.
    pub(crate) epoch: u64,
    /// The number of all entries applied, by which the leader's timers notice that they missed one.
    pub(crate) applied: u64,
}

/// One command and its effects.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The command.
    pub command: Command,
    /// The reply to it.
    pub reply: Reply,
    /// Its effects on other requests.
    pub news: Vec<News>,
}

/// The result of an [`Entry`]. It is encoded as its answer alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The answer for the caller.
    pub answer: Answer,
    /// The commands of the entry, for the leader's timers.
    #[serde(skip)]
    pub applied: Vec<Applied>,
}

paxosrsm::coded!(Response);

impl Default for Locks {
    fn default() -> Self {
        Self { state: State::new(Rule::default(), true), epoch: 0, applied: 0 }
    }
}

impl Locks {
    /// The holders and queues.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    fn execute(&mut self, command: Command) -> Applied {
        let mut news = Vec::new();
        let reply = self.state.apply(&command, &mut news);
        Applied { command, reply, news }
    }
}

impl StateMachine for Locks {
    type Command = Entry;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;
    type Usher = Leader;

    fn apply(&mut self, entry: Entry) -> Response {
        self.applied = self.applied.wrapping_add(1);
        let mut applied = Vec::new();
        let answer = match entry {
            Entry::Client(command) => {
                applied.push(self.execute(command));
                Answer::Reply(applied[0].reply.clone())
            }
            Entry::NewEpoch(rule) => {
                if self.epoch == 0 {
                    self.state.set_rule(rule);
                }
                self.epoch = self.epoch.saturating_add(1);
                Answer::Policy(self.state.rule())
            }
            Entry::Timeouts { epoch, commands } => {
                if epoch == self.epoch {
                    applied.extend(commands.into_iter().map(|command| self.execute(command)));
                }
                let victims = applied.iter().flat_map(|it| &it.news).filter_map(|one| match one {
                    News::Refused(_, why @ Refusal::Deadlock(_)) => {
                        Some((one.owner(), why.clone()))
                    }
                    _ => None,
                });
                Answer::Victims(victims.take(MAX_VICTIMS).collect())
            }
        };
        Response { answer, applied }
    }

    fn query(&self, query: Query) -> Answer {
        match query {
            Query::Renew(owner) => match self.state.revoked(owner) {
                Ok(revoked) => Answer::Renewed { revoked },
                Err(refusal) => Answer::Reply(Reply::Refused(refusal)),
            },
            Query::Outcome(ticket) | Query::AwaitOutcome(ticket) => {
                Answer::Reply(self.state.reply_to(ticket))
            }
            Query::Look(name) => Answer::Lock(self.state.look(&name)),
            Query::View => Answer::View(self.state.view()),
        }
    }

    fn freeze(&self) -> Image {
        let frozen = Self { state: self.state.without_index(), ..*self };
        Image::new(move || {
            let mut bytes = Vec::new();
            machine::write(&frozen, &mut bytes);
            bytes
        })
    }

    fn restore(image: &Bytes) -> Option<Self> {
        let frozen: Self = machine::read(image)?;
        Some(Self { state: frozen.state.with_index()?, ..frozen })
    }
}
