//! Connects the clerk of the replicated store to the simulated clients.

use bytes::Bytes;
use histcheck::{Action, OpResult, Outcome};
use kvpaxos::{Command, Expect, Query, QueryResult, Response};
use paxosrsm::{
    Codec, RequestError,
    clerk::{Attempt, AttemptResult, NextStep},
    message::Request,
};

use super::Node;
use crate::{
    clients::{Clerk, RpcResult, Step},
    code_probes::CodeProbes,
    history::OperationResult,
};

impl Clerk<Node> for paxosrsm::Clerk {
    fn begin(&mut self, action: Action) -> Step<Node> {
        let command = match action {
            Action::Get { key } => return send(self.query(Query::Get(key.into()).to_bytes())),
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

    fn on_result(
        &mut self,
        action: &Action,
        result: RpcResult<Node>,
        probes: &mut CodeProbes,
    ) -> Step<Node> {
        let attempt_result = match result {
            RpcResult::Reply(reply) => reply.into(),
            RpcResult::Unreachable => AttemptResult::Unreachable,
            RpcResult::Timeout => AttemptResult::NoReply,
        };
        match attempt_result {
            AttemptResult::Error(RequestError::Busy) => probes.hit("refused as busy"),
            AttemptResult::Error(RequestError::OutcomeUnknown) => {
                probes.hit("leader deposed with commands in flight")
            }
            _ => {}
        }
        match self.on_result(attempt_result) {
            NextStep::Retry(next) => send(next),
            NextStep::Done(bytes) => Step::End(decode(action, &bytes)),
            NextStep::Error(_) => Step::End((Outcome::Fail, None)),
            NextStep::OutcomeUnknown => {
                probes.hit("session expired, outcome unknown");
                Step::End((Outcome::Unknown, None))
            }
        }
    }

    fn give_up(&mut self) {
        self.abandon();
    }
}

fn send(next: Attempt) -> Step<Node> {
    Step::Send(next.delay, next.to, Request::Client(next.request))
}

fn decode(action: &Action, bytes: &Bytes) -> OperationResult {
    if let Action::Get { .. } = action {
        let Some(QueryResult::One(found)) = QueryResult::decode(bytes) else {
            panic!("invalid result of a get: {bytes:?}")
        };
        let (value, version) = found.map(|(value, version)| (value.to_vec(), version.0)).unzip();
        return (Outcome::Ok(OpResult::Value(value)), version);
    }
    let answer =
        if let Action::Cas { .. } = action { OpResult::Swapped(true) } else { OpResult::Done };
    match Response::decode(bytes).expect("a response") {
        Response::Written(version) => (Outcome::Ok(answer), Some(version.0)),
        Response::Deleted(_) => (Outcome::Ok(answer), None),
        Response::CompareFailed(_) => (Outcome::Ok(OpResult::Swapped(false)), None),
        Response::TooLarge => (Outcome::Fail, None),
    }
}
