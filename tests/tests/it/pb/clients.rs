//! Connects the shipped clerk of the primary/backup store to the simulated clients.

use histcheck::{Action, Answer, Outcome};
use pbservice::{
    Change, Done, Refused, Reply, Request,
    clerk::{Ask, Heard, Next, Try},
};
use viewservice::SERVICE_NODE;

use super::Node;
use crate::{
    clients::{Attempt, Clerk, Step},
    rare::Rare,
};

impl Clerk<Node> for pbservice::Clerk {
    fn begin(&mut self, action: Action) -> Step<Node> {
        send(match action {
            Action::Get { key } => self.get(key.into()),
            Action::Put { key, value } => self.change(Change::Put(key.into(), value.into())),
            Action::Append { key, value } => self.change(Change::Append(key.into(), value.into())),
            Action::Delete { key } => self.change(Change::Delete(key.into())),
            other => unreachable!("this store has no {other:?}"),
        })
    }

    fn on_result(&mut self, _: &Action, result: Attempt<Node>, rare: &mut Rare) -> Step<Node> {
        let heard = match result {
            Attempt::Reply(Reply::Client(reply)) => {
                reply.map_or_else(Heard::Refused, Heard::Answer)
            }
            Attempt::Reply(Reply::View(viewservice::Reply::View(view))) => Heard::View(view),
            Attempt::Reply(other) => panic!("a client received {other:?}"),
            Attempt::Unreachable => Heard::Unreachable,
            Attempt::Timeout => Heard::Silence,
        };
        match heard {
            Heard::Refused(Refused::Interrupted) => rare.saw("client interrupted"),
            Heard::Refused(Refused::NotPrimary(_)) => rare.saw("refused as not primary"),
            _ => {}
        }
        let outcome = match self.heard(heard) {
            Next::Try(next) => return send(next),
            Next::Done(Done::TooLarge) | Next::Refused(_) => Outcome::Fail,
            Next::Done(Done::Written | Done::Deleted(_)) => Outcome::Ok(Answer::Done),
            Next::Value(value) => Outcome::Ok(Answer::Value(value.map(Vec::from))),
            Next::Unknown => Outcome::Unknown,
        };
        Step::End((outcome, None))
    }

    fn abandon(&mut self) {
        self.give_up();
    }
}

fn send(Try { after, ask }: Try) -> Step<Node> {
    match ask {
        Ask::View => Step::Send(after, SERVICE_NODE, Request::View(viewservice::Request::Get)),
        Ask::Server(server, request) => Step::Send(after, server.member.node, request),
    }
}
