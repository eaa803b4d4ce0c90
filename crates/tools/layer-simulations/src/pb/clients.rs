//! Connects the clerk of the primary/backup store to the simulated clients.

use history_checker::{Completion, Invocation, ReturnValue};
use pbservice::{
    Attempt, AttemptResult, Command, NextStep, Reply, Request, RequestError, Response, Target,
};
use simulator::CodeProbes;
use viewservice::SERVICE_NODE;

use super::Node;
use crate::{
    clients::{Clerk, RpcResult, Step},
    history::OperationResult,
};

impl Clerk<Node> for pbservice::Clerk {
    fn begin(&mut self, action: Invocation) -> Step<Node> {
        send(match action {
            Invocation::Get { key } => self.get(key.into()),
            Invocation::Put { key, value } => self.submit(Command::Put(key.into(), value.into())),
            Invocation::Append { key, value } => {
                self.submit(Command::Append(key.into(), value.into()))
            }
            Invocation::Delete { key } => self.submit(Command::Delete(key.into())),
            other => unreachable!("this store has no {other:?}"),
        })
    }

    fn on_result(
        &mut self,
        _: &Invocation,
        result: RpcResult<Node>,
        probes: &mut CodeProbes,
    ) -> Step<Node> {
        let attempt_result = match result {
            RpcResult::Reply(Reply::Client(Ok(reply))) => AttemptResult::Reply(reply),
            RpcResult::Reply(Reply::Client(Err(error))) => AttemptResult::Error(error),
            RpcResult::Reply(Reply::View(viewservice::Reply::View(view))) => {
                AttemptResult::View(view)
            }
            RpcResult::Reply(other) => panic!("a client received {other:?}"),
            RpcResult::Unreachable => AttemptResult::Unreachable,
            RpcResult::Timeout => AttemptResult::NoReply,
        };

        match attempt_result {
            AttemptResult::Error(RequestError::Interrupted) => probes.hit("client interrupted"),
            AttemptResult::Error(RequestError::NotPrimary(_)) => {
                probes.hit("refused as not primary");
            }
            _ => {}
        }

        let outcome = match self.on_result(attempt_result) {
            NextStep::Retry(next) => return send(next),
            NextStep::Applied(Response::TooLarge) | NextStep::Error(_) => Completion::Fail,
            NextStep::Applied(Response::Written | Response::Deleted(_)) => {
                Completion::Ok(ReturnValue::Done)
            }
            NextStep::Value(value) => Completion::Ok(ReturnValue::Value(value.map(Vec::from))),
            NextStep::OutcomeUnknown => Completion::Unknown,
        };
        Step::End(OperationResult::unversioned(outcome))
    }

    fn give_up(&mut self) {
        self.abandon();
    }
}

fn send(Attempt { delay, target }: Attempt) -> Step<Node> {
    match target {
        Target::ViewService => Step::Send {
            delay,
            to: SERVICE_NODE,
            request: Request::View(viewservice::Request::Get),
        },
        Target::Server(server, request) => Step::Send { delay, to: server.member.node, request },
    }
}
