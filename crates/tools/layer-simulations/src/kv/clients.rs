//! Connects the clerk of the replicated store to the simulated clients.

use std::time::Duration;

use bytes::Bytes;
use history_checker::{Completion, Invocation, ReturnValue};
use kvpaxos::{Command, Expect, Query, QueryResult, Response};
use paxosrsm::{
    Codec, RequestError,
    clerk::{Attempt, AttemptResult, MIN_BACKOFF, NextStep},
    consensus::Consensus,
    message::{Consistency, LocalResult, Reply, Request},
};
use protocol::{NodeId, Rng};
use simulator::CodeProbes;
use table::Version;

use super::Node;
use crate::{
    clients::{Clerk, RpcResult, Step},
    history::OperationResult,
};

impl<C: Consensus> Clerk<Node<C>> for paxosrsm::clerk::Clerk {
    fn begin(&mut self, action: Invocation) -> Step<Node<C>> {
        send(match action {
            Invocation::Get { key } => self.query(Query::Get(key.into()).to_bytes()),
            write => self.submit(&to_command(write)),
        })
    }

    fn on_result(
        &mut self,
        action: &Invocation,
        result: RpcResult<Node<C>>,
        probes: &mut CodeProbes,
    ) -> Step<Node<C>> {
        let attempt_result = match result {
            RpcResult::Reply(reply) => reply.into(),
            RpcResult::Unreachable => AttemptResult::Unreachable,
            RpcResult::Timeout => AttemptResult::NoReply,
        };

        match attempt_result {
            AttemptResult::Error(RequestError::Busy) => probes.hit("refused as busy"),
            AttemptResult::Error(RequestError::OutcomeUnknown) => {
                probes.hit("leader deposed with commands in flight");
            }
            AttemptResult::Members(_) => probes.hit("client learned new members"),
            _ => {}
        }

        match self.on_result(attempt_result) {
            NextStep::Retry(next) => send(next),
            NextStep::Done(bytes) => Step::End(decode(action, &bytes)),
            NextStep::Error(_) => Step::End(OperationResult::FAILED),
            NextStep::OutcomeUnknown => {
                probes.hit("session expired, outcome unknown");
                Step::End(OperationResult::UNKNOWN)
            }
        }
    }

    fn give_up(&mut self) {
        self.abandon();
    }
}

/// A client that writes through its clerk, and reads the state of any replica.
pub(super) struct LocalReader {
    pub(super) clerk: paxosrsm::clerk::Clerk,
    pub(super) replicas: Vec<NodeId>,
    pub(super) rng: Rng,
}

impl LocalReader {
    fn read<C: Consensus>(&mut self, delay: Duration, key: &[u8]) -> Step<Node<C>> {
        let replica = self.rng.pick(&self.replicas);
        let query = Query::Get(key.to_vec().into()).to_bytes();
        Step::Send {
            delay,
            to: replica,
            request: Request::LocalRead(query, Consistency::Linearizable),
        }
    }
}

impl<C: Consensus> Clerk<Node<C>> for LocalReader {
    fn begin(&mut self, action: Invocation) -> Step<Node<C>> {
        match action {
            Invocation::Get { key } => self.read(Duration::ZERO, &key),
            write => self.clerk.begin(write),
        }
    }

    fn on_result(
        &mut self,
        action: &Invocation,
        result: RpcResult<Node<C>>,
        probes: &mut CodeProbes,
    ) -> Step<Node<C>> {
        match (action, result) {
            (_, RpcResult::Reply(Reply::LocalResult(LocalResult { bytes, .. }))) => {
                probes.hit("read answered locally");
                Step::End(decode(action, &bytes))
            }
            (Invocation::Get { key }, _) => self.read(MIN_BACKOFF, key),
            (_, result) => Clerk::on_result(&mut self.clerk, action, result, probes),
        }
    }

    fn give_up(&mut self) {
        self.clerk.abandon();
    }
}

fn send<C: Consensus>(next: Attempt) -> Step<Node<C>> {
    Step::Send { delay: next.delay, to: next.to, request: Request::Client(next.request) }
}

pub(crate) fn to_command(write: Invocation) -> Command {
    match write {
        Invocation::Put { key, value } => Command::Put(key.into(), value.into()),
        Invocation::Append { key, value } => Command::Append(key.into(), value.into()),
        Invocation::Delete { key } => Command::Delete(key.into()),
        Invocation::Cas { key, expect, value } => {
            let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
            Command::Cas { key: key.into(), expect, value: value.into() }
        }
        Invocation::Get { .. } | Invocation::Txn { .. } => unreachable!("{write:?} is no write"),
    }
}

pub(crate) fn decode(action: &Invocation, bytes: &Bytes) -> OperationResult {
    if let Invocation::Get { .. } = action {
        let Some(QueryResult::One(found)) = QueryResult::decode(bytes) else {
            panic!("invalid result of a get: {bytes:?}")
        };
        return get_result(found);
    }
    write_result(action, Response::decode(bytes).expect("a response"))
}

pub(crate) fn get_result(found: Option<(Bytes, Version)>) -> OperationResult {
    let (value, version) = found.map(|(value, version)| (value.to_vec(), version.0)).unzip();
    OperationResult { outcome: Completion::Ok(ReturnValue::Value(value)), version }
}

pub(crate) fn write_result(action: &Invocation, response: Response) -> OperationResult {
    let answer = if let Invocation::Cas { .. } = action {
        ReturnValue::Swapped(true)
    } else {
        ReturnValue::Done
    };
    match response {
        Response::Written(version) => {
            OperationResult { outcome: Completion::Ok(answer), version: Some(version.0) }
        }
        Response::Existed(_) => OperationResult::unversioned(Completion::Ok(answer)),
        Response::CompareFailed(_) => {
            OperationResult::unversioned(Completion::Ok(ReturnValue::Swapped(false)))
        }
        Response::TooLarge => OperationResult::FAILED,
    }
}
