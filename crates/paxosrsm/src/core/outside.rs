//! Before the agreement: what waits outside until its turn has come.

use std::time::Duration;

use protocol::{Effects, Time};

use super::{Application, ReplicaCore};
use crate::{
    agreement::{Agreement, Refused},
    message::{Done, Output},
    usher::Turn,
};

/// How long somebody waits whose turn comes at the end of a wake.
const A_MOMENT: Duration = Duration::from_micros(1);

impl<A: Agreement, S: Application + ?Sized> ReplicaCore<A, S> {
    fn leads(&self) -> bool {
        self.agreement.leader() == Some(self.config.me)
    }

    /// If this replica leads no longer, everybody who waits hears of it.
    fn look_who_leads(&mut self, fx: &mut Effects<Self>) {
        if self.leads() == self.led {
            return;
        }
        self.led = !self.led;
        if self.led {
            return self.machine.begin();
        }
        let leader = self.agreement.leader();
        for caller in self.machine.end() {
            fx.answer_free(caller, Refused::NotLeading(leader));
        }
    }

    /// Those whose turn has come go in.
    pub(super) fn turns(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.look_who_leads(fx);
        self.turns_at = None;
        while let Some(turn) = self.machine.turn() {
            match turn {
                Turn::Propose(caller, command) => {
                    self.wish(now, caller, paxos::Request::Propose(command), fx);
                }
                Turn::Ask(caller, question) => {
                    self.wish(now, caller, paxos::Request::Ask(question), fx)
                }
                Turn::Show(caller, question) => self.show(caller, &question, fx),
                Turn::Answer(caller, answer) => fx.answer_free(caller, Done::here(answer)),
                Turn::SendAway(caller) => fx.answer_free(caller, Refused::Busy),
            }
        }
        while let Some(notice) = self.machine.notice() {
            fx.output_free(Output::Notice(notice));
        }
    }

    /// The end of a step that was a wake: whoever has his turn now comes in the next one. An agreement
    /// that has just gathered what came would want to be woken for him at once.
    pub(super) fn turns_later(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.look_who_leads(fx);
        if self.turns_at.is_none() && self.machine.has_turn() {
            self.turns_at = Some(now.plus(A_MOMENT));
        }
    }
}
