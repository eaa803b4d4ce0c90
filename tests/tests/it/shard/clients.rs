//! Clients of a sharded store: the shipped clerk with several requests under way, and a record of what
//! was heard.

use std::time::Duration;

use histcheck::{Action, Answer, Outcome};
use shardkv::{
    Birth, Body, Cond, Failure, Op, Out, Response, Version,
    clerk::{Said, Step},
    session::Told,
};

use super::{Callback, Io, Sharded, clerks::Call};
use crate::history::Ending;

impl Sharded {
    /// Lets `client` run one more operation at a time. The history sees each lane as a client.
    pub fn add_lane(&mut self, client: usize) -> usize {
        self.lanes.push(client);
        self.workload.history.add_client()
    }

    /// Begins the next operation of a lane, if it has one.
    pub fn begin(&mut self, io: &mut Io, lane: usize) {
        let Some(action) = self.workload.begin(lane, io.now, &mut io.rng) else { return };
        let client = self.lanes[lane];
        let clerk = &mut self.clients[client].clerk;
        let (job, step) = match action.clone() {
            // One get in eight goes through the log.
            Action::Get { key } if !self.workload.history.begun.is_multiple_of(8) => {
                clerk.read(vec![key.into()])
            }
            action => clerk.exec(body(action), Birth(io.now.0 / 1000)),
        };
        let gives_up = Box::new(move |store: &Self, io: &mut Io| {
            store.workload.is_overdue(lane, io.now, Duration::from_millis(200))
                && io.rng.chance(store.shape.load.hasty)
        });
        let then: Callback<Step> = Box::new(move |store, io, step| {
            let ending = match step {
                Step::Done(done) => decode(&action, done),
                Step::Refused(_) => (Outcome::Fail, None),
                step => {
                    let gave_up = !matches!(step, Step::Unknown);
                    store.rare.saw(if gave_up { "client gave up" } else { "outcome unknown" });
                    (Outcome::Unknown, None)
                }
            };
            store.workload.history.end(lane, io.now.0, ending);
            store.within(io, store.shape.load.think, move |store, io| store.begin(io, lane));
        });
        self.step(io, Call { client, job, gives_up, then }, step, Duration::ZERO);
    }
}

fn body(action: Action) -> Body {
    match action {
        Action::Get { key } => Body::one(key.into(), Op::Get),
        Action::Put { key, value } => Body::one(key.into(), Op::Put(value.into())),
        Action::Append { key, value } => Body::one(key.into(), Op::Append(value.into())),
        Action::Delete { key } => Body::one(key.into(), Op::Delete),
        Action::Cas { key, expect, value } => {
            let cond = expect.map_or(Cond::Absent, |value| Cond::Value(value.into()));
            Body { conds: vec![(key.clone().into(), cond)], ..body(Action::Put { key, value }) }
        }
        Action::Txn { .. } => unreachable!("transactions have clients of their own"),
    }
}

fn decode(action: &Action, done: Said) -> Ending {
    let read = |seen: shardkv::Seen| {
        let version = seen.value.is_some().then_some(seen.version.0);
        (Outcome::Ok(Answer::Value(seen.value.map(Vec::from))), version)
    };
    let is_cas = matches!(action, Action::Cas { .. });
    let written = Outcome::Ok(if is_cas { Answer::Swapped(true) } else { Answer::Done });
    match done {
        Said::Answer(shardkv::Answer::Read(mut found)) => read(found.remove(0)),
        Said::Response(Response::Told(Told::Done(mut outs))) => match outs.remove(0) {
            Out::Seen(seen) => read(seen),
            Out::Written(Version(version)) => (written, Some(version)),
            _ => (written, None),
        },
        Said::Response(Response::Told(Told::Failed(Failure::Condition(..)))) if is_cas => {
            (Outcome::Ok(Answer::Swapped(false)), None)
        }
        Said::Response(Response::Told(Told::Failed(_))) => (Outcome::Fail, None),
        other => panic!("{action:?} is answered with {other:?}"),
    }
}
