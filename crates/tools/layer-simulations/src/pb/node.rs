//! Wraps the view service and the servers in one `Core`, because a simulation has one node type.

use pbservice::{Replica, Reply, Request};
use protocol::{Core, Effects, Input, MessageMap, Time};
use viewservice::{View, ViewService};

#[derive(Debug)]
pub enum Node {
    Service(Box<ViewService>),
    Server(Box<Replica>),
}

#[derive(Clone, Debug, serde::Serialize)]
pub enum Record {
    Service(viewservice::Record),
    Server(pbservice::Record),
}

#[derive(Debug)]
pub enum Output {
    /// The view service has installed a new view.
    Service(View),
    Server(pbservice::Output),
}

impl From<pbservice::Output> for Output {
    fn from(output: pbservice::Output) -> Self {
        Self::Server(output)
    }
}

impl Node {
    /// Recovers a server from its records.
    pub fn recover_server(
        config: pbservice::Config,
        records: Vec<(protocol::Lsn, Record)>,
    ) -> Self {
        let records = records.into_iter().filter_map(|(lsn, record)| match record {
            Record::Server(record) => Some((lsn, record)),
            Record::Service(_) => None,
        });
        Self::Server(Box::new(Replica::recover(config, records)))
    }
}

impl Core for Node {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match self {
            Self::Service(service) => {
                let map = MessageMap {
                    request: Request::View,
                    reply: Reply::View,
                    record: Record::Service,
                    output: Output::Service,
                };
                let Some(input) = service_input(input) else { return };
                let immediate = fx.nest(map, |fx| service.step(now, input, fx));
                assert!(immediate.is_empty(), "the view service has no immediate outputs");
            }
            Self::Server(server) => {
                let map = MessageMap {
                    request: |request| request,
                    reply: |reply| reply,
                    record: Record::Server,
                    output: Output::Server,
                };
                let input = server_input(input);
                for output in fx.nest(map, |fx| server.step(now, input, fx)) {
                    fx.output_immediately(output);
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        match self {
            Self::Service(service) => service.deadline(),
            Self::Server(server) => server.deadline(),
        }
    }
}

/// Converts an input for the view service. Drops key/value requests, and also replies, since the
/// service makes no calls.
fn service_input(input: Input<Node>) -> Option<Input<ViewService>> {
    match input {
        Input::Request { responder, request: Request::View(request) } => {
            Some(Input::Request { responder, request })
        }
        Input::Request { .. } | Input::Reply(_) | Input::CallFailed { .. } => None,
        Input::DiskHealth(health) => Some(Input::DiskHealth(health)),
        Input::Wake => Some(Input::Wake),
    }
}

fn server_input(input: Input<Node>) -> Input<Replica> {
    match input {
        Input::Request { responder, request } => Input::Request { responder, request },
        Input::Reply(reply) => Input::Reply(reply),
        Input::CallFailed { to, call } => Input::CallFailed { to, call },
        Input::DiskHealth(health) => Input::DiskHealth(health),
        Input::Wake => Input::Wake,
    }
}
