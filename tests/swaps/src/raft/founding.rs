//! The time before raft starts. [`Founding`] keeps a member that has lost its log from voting.

use std::{collections::BTreeMap, sync::Arc};

use paxosrsm::{
    consensus::{
        Consensus, Level, Member, Membership, Output, Stop,
        founding::{Answer, Founding, Outcome, Roster},
    },
    paxos::agreement::GroupIdentity,
};
use protocol::{Core, DiskId, Effects, Input, NodeId, Responder, Rng, Time};

use super::{RaftCore, RaftEngine, RaftRecord, RaftReply, message::Received};

impl RaftEngine {
    pub(super) fn founding(&self, seed: u64, saved: Option<Roster>) -> Founding {
        let disk = DiskId(Rng::new(seed).fork(self.me.0.into()).next_u64());
        let member = Member::new(disk, String::new());
        let founders = self.members.iter().copied().collect();
        Founding::new(saved, Roster { node: self.me, member, founders, ..Roster::default() })
    }
}

impl RaftCore {
    pub(super) fn step_founding(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let recovered = self.membership().cloned();
        let Some(founding) = &mut self.founding else { return };

        match input {
            Input::Wake => {
                if let Some(membership) = recovered {
                    self.start(membership, fx);
                    self.step(now, Input::Wake, fx);
                    return;
                }
                founding.tick(now, fx);
                self.has_work = false;
                self.fail_requests(fx);
            }
            Input::Request { responder, .. } => fx.reply_immediately(responder, Received),
            Input::Reply(reply) => {
                let (origin, RaftReply::Founding(answer)) = reply.split() else { return };
                match founding.on_answer(now, origin.from(), answer, fx) {
                    Some(Outcome::Founded(membership)) => {
                        self.node.mut_store().save(RaftRecord::Founded(membership.clone()), fx);
                        self.start(membership, fx);
                    }
                    Some(Outcome::Refused(refusal)) => {
                        fx.output_immediately(Output::Stopped(Stop::Refused(refusal)));
                    }
                    Some(Outcome::Differs { peer, reason }) => {
                        let text = format!("cannot found the group with {peer}: {reason}");
                        fx.output_immediately(Output::Notice(Level::WARN, text));
                    }
                    None => {}
                }
            }
            Input::CallFailed { .. } | Input::DiskHealth(_) => {}
        }
    }

    fn start(&mut self, membership: Arc<Membership>, fx: &mut Effects<Self>) {
        self.founding = None;
        self.has_work = true;
        if membership.voters.len() == 1 {
            self.node.campaign().expect("the only voter may campaign");
        }
        fx.output_immediately(Output::Membership { membership, addresses: BTreeMap::new() });
    }

    pub(super) fn on_founder(&self, responder: Responder, other: &Roster, fx: &mut Effects<Self>) {
        match (self.membership(), &self.founding) {
            (None, Some(founding)) => founding.on_request(responder, other, fx),
            (Some(membership), _) => {
                fx.reply(responder, Answer::Founded(membership.clone()).into());
            }
            (None, None) => unreachable!("raft starts with a membership"),
        }
    }

    pub(super) fn missing_founders(&self) -> Vec<NodeId> {
        let missing = self.founding.iter().flat_map(Founding::waiting_for);
        missing.filter(|node| self.membership().is_none() && *node != self.options.me).collect()
    }

    pub(super) fn group(&self) -> GroupIdentity {
        self.membership().expect("raft starts with a membership").group
    }
}
