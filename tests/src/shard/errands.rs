//! Errands: somebody wants something of a group or of the shardmaster, and a shipped clerk goes on until
//! it is answered or the time is up.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    Clerk,
    clerk::{Heard, Next, Try},
};
use protocol::{NodeId, Time};
use shardkv::mover::ErrandNo;
use sim::Io;

use super::{
    Alarms, Node,
    post::{Letter, Owner, Post},
};

/// What an errand is for.
#[derive(Debug)]
pub(crate) enum Purpose {
    /// A mover's, of this life of its node.
    Mover { whose: (NodeId, u64), no: ErrandNo },
    /// An administrator's, who wants his clerk back.
    Admin(usize),
    /// A client needs a map.
    Map(usize),
    /// A client needs a name.
    Name(usize),
    /// Somebody who drives transactions needs a map.
    DealerMap(u64),
    /// Or a name.
    DealerName(u64),
    /// Nobody waits for it.
    Nobody,
}

/// How a clerk is told to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// A command that happens once.
    Once,
    /// A command that may happen twice.
    Plain,
    /// A question.
    Ask,
}

/// An errand under way.
#[derive(Debug)]
struct Run {
    clerk: Clerk,
    letter: u64,
    until: Time,
    from: Option<NodeId>,
    purpose: Purpose,
}

/// An errand that has come to its end.
pub(crate) struct Ended {
    pub(crate) purpose: Purpose,
    pub(crate) answer: Option<Bytes>,
    pub(crate) clerk: Clerk,
}

/// Every errand under way.
#[derive(Debug, Default)]
pub(crate) struct Errands {
    next: u64,
    open: BTreeMap<u64, Run>,
}

impl Errands {
    pub(crate) fn begin(
        &mut self,
        (io, alarms, post): (&mut Io<Node>, &mut Alarms, &mut Post),
        (purpose, from): (Purpose, Option<NodeId>),
        mut clerk: Clerk,
        (way, bytes): (Way, Bytes),
        (after, patience): (Duration, Duration),
    ) {
        let mut first = match way {
            Way::Once => clerk.submit(bytes),
            Way::Plain => clerk.plain(bytes),
            Way::Ask => clerk.query(bytes),
        };
        first.after += after;
        self.next += 1;
        let owner = Owner::Errand(self.next);
        let letter = post.send(io, alarms, owner, first.after, letter(from, first));
        let until = io.now.plus(after + patience);
        self.open.insert(self.next, Run { clerk, letter, until, from, purpose });
    }

    /// A letter of an errand came to its end. The errand, if that was all.
    pub(crate) fn heard(
        &mut self,
        (io, alarms, post): (&mut Io<Node>, &mut Alarms, &mut Post),
        errand: u64,
        (number, heard): (u64, Heard),
    ) -> Option<Ended> {
        let run = self.open.get_mut(&errand).filter(|run| run.letter == number)?;
        let answer = match run.clerk.heard(heard) {
            Next::Try(next) if io.now < run.until => {
                let (owner, after) = (Owner::Errand(errand), next.after);
                run.letter = post.send(io, alarms, owner, after, letter(run.from, next));
                return None;
            }
            Next::Try(_) => {
                run.clerk.give_up();
                None
            }
            Next::Done(bytes) => Some(bytes),
            Next::Unknown | Next::Refused(_) => None,
        };
        let Run { purpose, clerk, .. } = self.open.remove(&errand)?;
        Some(Ended { purpose, answer, clerk })
    }
}

fn letter(
    from: Option<NodeId>,
    Try { to, ask: paxosrsm::Ask { bytes, changes }, .. }: Try,
) -> Letter {
    Letter { from, to, bytes, changes }
}
