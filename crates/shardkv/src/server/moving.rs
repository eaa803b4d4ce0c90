//! What carries a mover's errands out: doors of the own process, connections to everybody else.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use net::Addr;
use paxosrsm::{
    Coded,
    engine::Engine,
    front::{Connections, Errands},
    message::{Reply, Request},
    server::{Door, done},
};
use protocol::{Gid, NodeId, Rng, Time};
use shardmaster::{Answer, Master, Members, Question};
use tokio::time::{Instant, sleep_until};

use crate::{
    Group,
    mover::{Errand, ErrandNo, Mover},
};

/// How long an errand may take.
const PATIENCE: Duration = Duration::from_secs(2);

/// Whom a mover can reach.
pub(super) struct Ways<E: Engine> {
    pub(super) me: NodeId,
    pub(super) gid: Gid,
    pub(super) door: Door<E>,
    pub(super) others: Connections<Group>,
    pub(super) master: Connections<Master>,
    pub(super) seed: u64,
    /// Told whenever it is known.
    pub(super) leads: Arc<AtomicBool>,
}

/// Lets the mover of a replica work until this is dropped, or the replica is gone.
pub(super) async fn go<E: Engine>(ways: Ways<E>) {
    let born = Instant::now();
    let now = || Time::ZERO.plus(born.elapsed());
    let at = |time: Time| born + time.since(Time::ZERO);
    let mut mover = Mover::new(ways.gid);
    let mut rng = Rng::new(ways.seed);
    let mut under_way = FuturesUnordered::new();
    loop {
        let errands = tokio::select! {
            Some((no, answer)) = under_way.next() => {
                let answer: Option<Bytes> = answer;
                let heard = answer.map_or(crate::mover::Heard::Nothing, |bytes| {
                    mover.understand(no, &bytes)
                });
                mover.heard(now(), no, heard)
            }
            () = sleep_until(at(mover.deadline())) => {
                let Some(leads) = ways.leads().await else { return };
                ways.leads.store(leads, Relaxed);
                mover.wake(now(), leads)
            }
        };
        for (no, errand) in errands {
            under_way.push(ways.run(no, errand, rng.next_u64()));
        }
    }
}

impl<E: Engine> Ways<E> {
    /// Whether the own replica leads; `None` if it is gone.
    async fn leads(&self) -> Option<bool> {
        match self.door.request(None, Request::Inspect).await.ok()? {
            Reply::Status(status) => Some(status.replica.agreement.leader == Some(self.me)),
            _ => None,
        }
    }

    async fn run(&self, no: ErrandNo, errand: Errand, seed: u64) -> (ErrandNo, Option<Bytes>) {
        let answer = match errand {
            Errand::Ask(question) => self.own(Request::query(question.to_bytes())).await,
            Errand::Tell(command) => self.own(Request::command(command.to_bytes())).await,
            Errand::AskGroup(gid, members, question) => {
                let mut errands = Errands::new(self.others.to_group(gid, &addrs(&members)), seed);
                errands.query(question.to_bytes(), PATIENCE).await.ok()
            }
            Errand::TellGroup(gid, members, command) => {
                let mut errands = Errands::new(self.others.to_group(gid, &addrs(&members)), seed);
                errands.plain(command.to_bytes(), PATIENCE).await.ok()
            }
            Errand::News(gid, has) => {
                let news = self.ask_master(&Question::News { gid, has }, seed).await;
                news.filter(|news| self.is_for_us(news))
            }
            Errand::Have(all) => self.ask_master(&Question::Have(all), seed).await,
            Errand::Newest => self.ask_master(&Question::Map(None), seed).await,
            Errand::Report(report) => {
                let report = shardmaster::Command::Report(report).to_bytes();
                let mut errands = Errands::new(self.master.clone(), seed);
                errands.bare(report, PATIENCE).await.ok()
            }
        };
        (no, answer)
    }

    /// A group that has left and is not needed any more goes on here, and one of the same number may have
    /// come elsewhere: what that one is to do is none of our business.
    fn is_for_us(&self, news: &Bytes) -> bool {
        match Answer::decode(news) {
            Some(Answer::News(Some(map), _)) => {
                map.members(self.gid).is_none_or(|members| members.contains_key(&self.me))
            }
            _ => true,
        }
    }

    async fn own(&self, request: Request<paxosrsm::server::Asked<E>>) -> Option<Bytes> {
        let asked = tokio::time::timeout(PATIENCE, self.door.request(None, request));
        done(asked.await.ok()?.ok()?).ok().map(|done| done.bytes)
    }

    async fn ask_master(&self, question: &Question, seed: u64) -> Option<Bytes> {
        let mut errands = Errands::new(self.master.clone(), seed);
        errands.query(question.to_bytes(), PATIENCE).await.ok()
    }
}

/// Where the members of a group listen.
pub(crate) fn addrs(members: &Members) -> BTreeMap<NodeId, Addr> {
    members.iter().map(|(node, at)| (*node, Addr::from(at.as_str()))).collect()
}
