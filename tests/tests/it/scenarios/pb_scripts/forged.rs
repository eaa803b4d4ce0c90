//! Words of the script's own choosing: what nobody who follows the protocol would say, or not now.

use crate::pb::Node;
use bytes::Bytes;
use goldenscript::Command;
use pbservice::{
    Item, Position, Reply, Request, SeqNum, SessionId,
    message::{Forward, ForwardReply},
};
use protocol::{CallId, NodeId};
use viewservice::{
    Incarnation, Join, Member, Ping, PingReply, SERVICE_NODE, Server, View, ViewNum,
};

use super::{PbRunner, ScriptError, is_forward};

/// Parses `NODE#INCARNATION`, such as `1#3`.
fn parse_member(text: &str) -> Result<Member, ScriptError> {
    let (node, incarnation) = text.split_once('#').ok_or("missing incarnation")?;
    let node = NodeId(node.parse()?);
    Ok(Member { node, incarnation: Incarnation(incarnation.parse()?) })
}

fn parse_item(name: &str) -> Result<Item, ScriptError> {
    Ok(match name {
        "begin" => Item::Begin { sessions_opened: 0, clock: 0 },
        "probe" => Item::Probe,
        "huge" => Item::Apply {
            session: SessionId(1),
            seq: SeqNum(9),
            command: pbservice::Command::Put(
                Bytes::from("k".repeat(pbservice::MAX_KEY + 1)),
                Bytes::new(),
            ),
        },
        other => return Err(format!("unknown item {other}").into()),
    })
}

impl PbRunner {
    /// Injects a message that a correct node would not send, or not at this time.
    ///
    /// - `forge forward FROM TO view=V first=P [by=1#1] ITEM...`: `by` is the claimed sender.
    /// - `forge reply FROM view=V upto=P`: a reply to the held forward.
    /// - `forge stale-reply TO view=V upto=P`: a reply that matches no pending forward.
    /// - `forge view TO view=V`: a delayed reply from the view service.
    /// - `forge get-view TO`: a request for the view service, sent to a server.
    /// - `forge join N`, `forge ping N#I`: a request to the view service.
    pub(super) fn forge(&mut self, command: &Command) -> Result<(), ScriptError> {
        let mut args = command.consume_args();
        let mut key = |key: &str| -> Result<u64, ScriptError> {
            Ok(args.take_key(key).map_or(Ok(0), str::parse)?)
        };
        let (view, first, up_to) =
            (ViewNum(key("view")?), Position(key("first")?), Position(key("upto")?));
        let claimed_sender = args.take_key("by").map(parse_member).transpose()?;
        let mut next_arg =
            || -> Result<&str, ScriptError> { Ok(args.next_pos().ok_or("missing argument")?) };
        let (kind, target) = (next_arg()?, next_arg()?);
        match kind {
            "forward" => {
                let (from, to) = (NodeId(target.parse()?), NodeId(next_arg()?.parse()?));
                let mut items = Vec::new();
                while let Some(name) = args.next_pos() {
                    items.push(parse_item(name)?);
                }
                let default_sender = Member { node: from, incarnation: Incarnation(from.0.into()) };
                let forward =
                    Forward { view, from: claimed_sender.unwrap_or(default_sender), first, items };
                self.runner.inject_request(from, to, Request::Forward(forward));
            }
            "reply" => {
                let backup: NodeId = NodeId(target.parse()?);
                let forward = |from: NodeId, to: NodeId, text: &str| {
                    to == backup && is_forward(from, to, text)
                };
                let reply = Reply::Forward(Ok(ForwardReply { view, up_to }));
                if !self.runner.forge_reply(forward, reply) {
                    return Err("no forward is in flight".into());
                }
            }
            "stale-reply" => {
                let reply = Reply::Forward(Ok(ForwardReply { view, up_to }));
                let to = NodeId(target.parse()?);
                self.runner.inject_reply(NodeId(2), to, CallId(u64::MAX), reply);
            }
            "view" => {
                let view = View { number: view, primary: None, backup: None };
                let pong = viewservice::Reply::Ping(Ok(PingReply { view }));
                let to = NodeId(target.parse()?);
                self.runner.inject_reply(SERVICE_NODE, to, CallId(u64::MAX), Reply::View(pong));
            }
            "get-view" => {
                let request = Request::View(viewservice::Request::Get);
                self.runner.inject_request(NodeId(9), NodeId(target.parse()?), request);
            }
            "join" => {
                let node = NodeId(target.parse()?);
                let join = viewservice::Request::Join(Join { node });
                self.runner.inject_request(node, SERVICE_NODE, Request::View(join));
            }
            "ping" => {
                let member = parse_member(target)?;
                let server = Server { member, addr: "elsewhere".into() };
                let ping = Ping {
                    server,
                    view,
                    is_backup_synced: false,
                    inherited: vec![],
                    is_backup_lost: false,
                };
                let ping = Request::View(viewservice::Request::Ping(ping));
                self.runner.inject_request(member.node, SERVICE_NODE, ping);
            }
            other => return Err(format!("unknown message kind {other}").into()),
        }
        args.reject_next()
    }

    /// Prints the current view and, during an outage, its cause.
    pub(super) fn print_status(&mut self) {
        let request = Request::View(viewservice::Request::Status);
        self.runner.submit(SERVICE_NODE, request);
        let text = self.runner.take_output();
        let stuck = text.split_once("stuck: Some(").map(|(_, tail)| {
            tail.split([' ', '(', ')', '{']).next().unwrap_or_default().to_owned()
        });
        let Some(Node::Service(service)) = self.runner.core(SERVICE_NODE) else { return };
        let state = service.state();
        let acknowledged = if state.is_acknowledged { "" } else { "not " };
        let line = format!(
            "{}, {acknowledged}acknowledged{}",
            state.view,
            stuck.map_or(String::new(), |reason| format!("; outage: {reason}")),
        );
        self.runner.print(&line);
    }
}
