//! The shell of a server: how it is reached, whom it reaches, who drives it. No decision is made
//! here.

mod ways;

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use net::{
    Addr, Bounds, Counters, Inbox, Life, Mount, Network, Refusal, Running, drive, hello::Hello,
    inbox, limits,
};
use protocol::record;
use tokio::sync::mpsc;
use viewservice::{MAX_ADDR, Member, View};
use wal::{OpenError, Storage, Wal};

use crate::{
    config::Config,
    core::Pb,
    message::{NodeStatus, Output, Refused, Reply, Request},
};
pub(crate) use ways::Book;
use ways::{Backups, Ways};

/// Under this name clients reach a server.
pub const SERVICE: &str = "pb";

/// Under this name a primary reaches its backup.
pub const PEER_SERVICE: &str = "pb-peer";

/// The way into a server on this node.
pub type Door = Inbox<Request, Reply>;

/// Where a server lives.
pub struct Home {
    /// How it is reached, and reaches others.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// Where it listens.
    pub addr: Addr,
    /// Where the view service is.
    pub view: Addr,
    /// Its memory. With a log in it the server is durable.
    pub storage: Storage,
}

/// Another process has taken over this server's name. [`Running::ended`] returns this inside its
/// [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{0} has taken over the name of this server, whose time is over")]
pub struct Superseded(pub Member);

/// One running server of a store.
pub type Node = Running<Door>;

/// Recovers a server from its log and starts it. An empty [`Config::addr`] becomes the address it
/// listens on; [`Config::durable`] is set if its storage has a log on disk.
///
/// # Errors
///
/// If the log cannot be decoded, or the name or the address cannot be used.
pub async fn open(mut config: Config, home: Home) -> Result<Node, OpenError> {
    let Home { network, cluster, addr, view, storage: Storage { log, kept, seed, wal, .. } } = home;
    let me = config.me;
    if me == config.service {
        let why = format!("{me} is the view service's name; servers are numbered from 1");
        return Err(OpenError::Config(why));
    }
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    if config.addr.is_empty() {
        config.addr = listener.addr().to_string();
    }
    let length = config.addr.len();
    if length > MAX_ADDR {
        let why = format!("the address has {length} bytes; the view service takes {MAX_ADDR}");
        return Err(OpenError::Config(why));
    }
    config.durable = wal.is_some();
    let (core, saved) = record::replay(kept, |past| Pb::recover(config, past))?;

    let (door, post) = inbox(limits::INBOX);
    let server = net::Server::new(cluster, me);
    let clients = for_clients(&door, Look { wal, counters: server.counters() });
    let server = server.mount(SERVICE, clients).mount(PEER_SERVICE, for_peers(&door));
    let mut node = server.start(listener);
    let calls = Ways::new(network, cluster, me, view, seed);
    let (superseded, mut successor) = mpsc::channel(1);
    let output = announce(calls.backup.clone(), superseded);
    node.tasks.spawn_fallible(Box::pin(drive(Life { me, core, saved, log, calls, post, output })));
    node.tasks.spawn_fallible(Box::pin(async move {
        successor.recv().await.map_or(Ok(()), |by| Err(io::Error::other(Superseded(by))))
    }));
    Ok(node.with(door))
}

/// What a status looks at besides the core.
struct Look {
    wal: Option<Arc<Wal>>,
    counters: Arc<Counters>,
}

fn for_clients(door: &Door, look: Look) -> Mount {
    let here = Arc::new((door.clone(), look));
    Mount::calls(Bounds::CLIENT, move |_, request| {
        let here = Arc::clone(&here);
        async move {
            Ok(match here.0.request(None, request).await {
                Ok(Reply::Status(status)) => Reply::Status(Box::new(here.1.status(status.server))),
                Ok(reply) => reply,
                // The core is gone, and what it did before that nobody here knows.
                Err(net::Gone) => Reply::Client(Err(Refused::Interrupted)),
            })
        }
    })
}

impl Look {
    fn status(&self, server: crate::message::Status) -> NodeStatus {
        let log = self.wal.as_deref().map(Wal::stats);
        NodeStatus { server, log, connections: self.counters.accepted.load(Relaxed) }
    }
}

fn for_peers(door: &Door) -> Mount {
    // Which of the servers is primary only the core knows.
    let proven = |hello: &Hello| hello.node.map(|_| ()).ok_or(Refusal::NotAMember);
    Mount::inbox(Bounds::PEER, door.clone()).admit(proven)
}

/// What happens to what a core announces. It comes in the order in which it was said, so an
/// address is known before anything is sent there.
fn announce(backups: Backups, superseded: mpsc::Sender<Member>) -> impl FnMut(Output) + Send {
    let (mut book, mut unwelcome) = (Book::default(), None);
    move |output| match output {
        Output::Adopted(view) => {
            tracing::info!(%view, "a new view");
            let View { backup, .. } = &view;
            if let Some(backup) = backup {
                book.want(&backups, backup);
            }
            unwelcome = None;
        }
        Output::Superseded(by) => {
            tracing::error!(%by, "another life has taken over this server's name: it ends");
            // Told once is enough: the first to take over is as good a reason as the next.
            let _ = superseded.try_send(by);
        }
        Output::Unwelcome(why) => {
            // Said at each ping, ten times a second; worth a line when it is new, and not even that
            // if a name is not free yet: it is as soon as its last life has been silent for a moment.
            if unwelcome.replace(why) == Some(why) || why == viewservice::Refused::Taken {
                tracing::debug!(%why, "the view service refuses this server");
            } else {
                tracing::warn!(%why, "the view service refuses this server");
            }
        }
        Output::Hollow(view) => tracing::error!(
            %view,
            "told to be primary without having the state: it refuses to serve"
        ),
        Output::Ignored(why) => tracing::debug!(?why, "ignored"),
    }
}
