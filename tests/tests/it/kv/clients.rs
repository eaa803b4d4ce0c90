//! Connects the shipped clerk of the replicated store to the simulated clients.

use bytes::Bytes;
use histcheck::{Action, Answer, Outcome};
use kvpaxos::{Command, Expect, Found, Question, Response};
use paxosrsm::{
    Coded, Refused,
    clerk::{Heard, Next, Try},
    message::Request,
};

use super::Node;
use crate::{
    clients::{Attempt, Clerk, Step},
    history::Ending,
    rare::Rare,
};

impl Clerk<Node> for paxosrsm::Clerk {
    fn begin(&mut self, action: Action) -> Step<Node> {
        let command = match action {
            Action::Get { key } => return send(self.query(Question::Get(key.into()).to_bytes())),
            Action::Put { key, value } => Command::Put(key.into(), value.into()),
            Action::Append { key, value } => Command::Append(key.into(), value.into()),
            Action::Delete { key } => Command::Delete(key.into()),
            Action::Cas { key, expect, value } => {
                let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
                Command::Cas(key.into(), expect, value.into())
            }
            Action::Txn { .. } => unreachable!("this store has no transactions"),
        };
        send(self.submit(command.to_bytes()))
    }

    fn on_result(&mut self, action: &Action, result: Attempt<Node>, rare: &mut Rare) -> Step<Node> {
        let heard = match result {
            Attempt::Reply(reply) => reply.into(),
            Attempt::Unreachable => Heard::Unreachable,
            Attempt::Timeout => Heard::Silence,
        };
        match heard {
            Heard::Refused(Refused::Busy) => rare.saw("refused as busy"),
            Heard::Refused(Refused::Unknown) => rare.saw("leader deposed with commands in flight"),
            _ => {}
        }
        match self.heard(heard) {
            Next::Try(next) => send(next),
            Next::Done(bytes) => Step::End(decode(action, &bytes)),
            Next::Refused(_) => Step::End((Outcome::Fail, None)),
            Next::Unknown => {
                rare.saw("session expired, outcome unknown");
                Step::End((Outcome::Unknown, None))
            }
        }
    }

    fn abandon(&mut self) {
        self.give_up();
    }
}

fn send(next: Try) -> Step<Node> {
    Step::Send(next.after, next.to, Request::Ask(next.ask))
}

fn decode(action: &Action, bytes: &Bytes) -> Ending {
    if let Action::Get { .. } = action {
        let Some(Found::One(found)) = Found::decode(bytes) else { panic!("a get found {bytes:?}") };
        let (value, version) = found.map(|(value, version)| (value.to_vec(), version.0)).unzip();
        return (Outcome::Ok(Answer::Value(value)), version);
    }
    let done = if let Action::Cas { .. } = action { Answer::Swapped(true) } else { Answer::Done };
    match Response::decode(bytes).expect("a response") {
        Response::Written(version) => (Outcome::Ok(done), Some(version.0)),
        Response::Deleted(_) => (Outcome::Ok(done), None),
        Response::Differs(_) => (Outcome::Ok(Answer::Swapped(false)), None),
        Response::TooLarge => (Outcome::Fail, None),
    }
}
