//! The shell: a replica of the table of locks, the service that clients know, and the clock.

use std::{io, time::Duration};

use lockmgr::{
    Command as Lock, MAX_TERM, Refusal, Refused, Rule, Terms, Why,
    core::{answer, check},
    message::{Answer as Said, Reply, Request},
    server::Desk,
};
use net::Addr;
use paxosrsm::{
    Coded, Config,
    agreement::Refused as NotDone,
    engine::{Engine, Neighbours},
    message::{Reply as Replied, Request as Asked},
    server::{Door, Group, done},
    storage::Storage,
};
use protocol::Gid;
use tokio::time::Instant;

use super::{Answer, Command, Locks, Question, Response, Told};

pub use paxosrsm::server::OpenError;

/// How often the one who leads says that time has passed, if anything waits for that.
pub const TICK: Duration = Duration::from_millis(50);

/// No more time than this passes at once, however late the clock is. A sign of life is as old as the last
/// time that was told, so each lease is longer by as much than its client knows.
const SLACK: Duration = Duration::from_millis(100);

/// One replica of a lock service, running.
pub struct Server<E: Engine> {
    group: Group<E>,
}

impl<E: Engine> Server<E> {
    /// Opens this node's replica. The rule is the same on all nodes, and for good.
    ///
    /// # Errors
    ///
    /// If its past cannot be read, or its address cannot be listened on.
    pub async fn open(
        engine: E,
        config: Config,
        storage: Storage,
        neighbours: Neighbours,
        rule: Rule,
    ) -> Result<Self, OpenError> {
        let fresh = Locks::new(rule);
        let mut group =
            paxosrsm::server::open(engine, config, storage, neighbours, fresh, |server, doors| {
                let door = doors.get(&Gid::NONE).or_else(|| doors.values().next());
                let door = door.expect("a node has a replica").clone();
                lockmgr::server::mount(server, Replicated::<E>(door))
            })
            .await?;
        group.tasks.spawn(tick(Replicated::<E>(group.door.clone())));
        Ok(Self { group })
    }

    /// Where it listens.
    #[must_use]
    pub fn addr(&self) -> &Addr {
        &self.group.addr
    }

    /// Whether this replica leads.
    pub async fn leads(&self) -> bool {
        leads::<E>(&self.group.door).await.unwrap_or(false)
    }

    /// Waits until the replica ends by itself: its log failed.
    ///
    /// # Errors
    ///
    /// What the disk said.
    pub async fn ended(&mut self) -> io::Result<()> {
        self.group.ended().await
    }

    /// Stops it.
    ///
    /// # Errors
    ///
    /// If its log failed.
    pub async fn stop(self) -> io::Result<()> {
        self.group.stop().await
    }
}

/// Whether the replica behind this door leads; `None` if it is gone.
async fn leads<E: Engine>(door: &Door<E>) -> Option<bool> {
    match door.request(None, Asked::Inspect).await {
        Ok(Replied::Status(status)) => {
            Some(status.replica.agreement.leader == Some(status.replica.me))
        }
        _ => None,
    }
}

/// Answers clients by asking the replica behind the door.
struct Replicated<E: Engine>(Door<E>);

impl<E: Engine> Clone for Replicated<E> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

fn refused(refused: &NotDone) -> Refused {
    match refused {
        NotDone::Unknown => Refused::Interrupted,
        _ => Refused::Busy,
    }
}

impl<E: Engine> Replicated<E> {
    async fn tell(&self, command: &Command) -> Result<Told, Refused> {
        let submit = Asked::command(command.to_bytes());
        let reply = self.0.request(None, submit).await.map_err(|_| Refused::Interrupted)?;
        let told = done(reply).map_err(|why| refused(&why))?;
        let response = Response::decode(&told.bytes).ok_or(Refused::Interrupted)?;
        Ok(response.told)
    }

    async fn look(&self, question: &Question) -> Result<Answer, Refused> {
        let query = Asked::query(question.to_bytes());
        let reply = self.0.request(None, query).await.map_err(|_| Refused::Busy)?;
        // Nothing changes by a question, whatever became of it.
        let seen = done(reply).map_err(|_| Refused::Busy)?;
        Answer::decode(&seen.bytes).ok_or(Refused::Busy)
    }

    async fn apply(&self, command: Lock) -> Result<lockmgr::command::Reply, Refused> {
        match self.tell(&Command::Do(command)).await? {
            Told::Reply(reply) => Ok(reply),
            _ => Err(Refused::Interrupted),
        }
    }
}

impl<E: Engine> Desk for Replicated<E> {
    async fn ask(self, request: Request) -> Reply {
        check(&request).map_err(|unsound| Refused::Table(Refusal::Unsound(unsound)))?;
        let command = match request {
            Request::Open(terms) => Lock::Open(Terms {
                lease: terms.lease.map(|lease| (lease + SLACK).min(MAX_TERM)),
                ..terms
            }),
            Request::Release(release) => Lock::Release(release),
            Request::Cancel(ticket) => Lock::Cancel { ticket, why: Why::Asked },
            Request::Close(owner) => Lock::Leave(owner),
            Request::Acquire(acquire) => {
                let ticket = acquire.ticket;
                let reply = self.apply(Lock::Acquire(acquire)).await?;
                if reply != lockmgr::command::Reply::Waiting {
                    return answer(reply);
                }
                // It is in the queue, whatever became of the question.
                return match self.look(&Question::Standing(ticket)).await {
                    Ok(Answer::Standing(Some(reply))) => answer(reply),
                    _ => Err(Refused::Interrupted),
                };
            }
            Request::Renew(owner) => {
                return match self.tell(&Command::Renew(owner)).await? {
                    Told::Renewed(renewed) => {
                        let mut renewed = renewed?;
                        renewed.lease = renewed.lease.map(|lease| lease.saturating_sub(SLACK));
                        Ok(Said::Renewed(renewed))
                    }
                    _ => Err(Refused::Interrupted),
                };
            }
            Request::Look(name) => {
                return match self.look(&Question::Look(name)).await? {
                    Answer::Lock(seen) => Ok(Said::Lock(seen)),
                    _ => Err(Refused::Busy),
                };
            }
            Request::View(after) => {
                return match self.look(&Question::View(after)).await? {
                    Answer::View(view) => Ok(Said::View(view)),
                    _ => Err(Refused::Busy),
                };
            }
            Request::Tell(command) => return self.apply(command).await.map(Said::Told),
        };
        answer(self.apply(command).await?)
    }
}

/// Says that time has passed, as long as this replica leads and anybody waits for it.
async fn tick<E: Engine>(desk: Replicated<E>) {
    // The latest time that is known, and when it was heard: it may have been so for longer.
    let mut heard: Option<(u64, Instant)> = None;
    let mut led = false;
    loop {
        tokio::time::sleep(TICK).await;
        let Some(leads) = leads::<E>(&desk.0).await else { return };
        if !leads {
            (heard, led) = (None, false);
            continue;
        }
        if !led {
            // Signs of life may have been lost with whoever led before.
            led = desk.tell(&Command::Begin).await.is_ok();
            continue;
        }
        let Ok(Answer::Time(now, awaited)) = desk.look(&Question::Time).await else { continue };
        heard = match heard {
            Some((since, at)) if since == now && awaited => {
                let said = Instant::now();
                let passed = (said - at).min(SLACK);
                match desk.tell(&Command::Pass(since, passed)).await {
                    Ok(Told::Time(later)) => Some((later, said)),
                    _ => None,
                }
            }
            _ => Some((now, Instant::now())),
        };
    }
}
