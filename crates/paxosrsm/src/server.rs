//! The one way to open a group: recover the machine and its agreement, mount what peers ask,
//! drive the replica. Layers above name neither the engine's crate nor the log's.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{
    Addr, Bounds, CallError, Calls, Hello, Inbox, Lane, Lanes, Life, Mount, PeersConfig, Running,
    Server, drive, inbox, limits,
};
use protocol::{Core, Gid, NodeId, record};
use tokio::sync::mpsc;
pub use wal::OpenError;
use wal::{Snapshots, Storage, StreamId};

use crate::{
    agreement::Refused,
    core::{Application, Config, ReplicaCore, Restored, Typed},
    engine::{Engine, Neighbours},
    librarian::Librarian,
    machine::StateMachine,
    message::{Done, Output, Reply, Request},
};

/// Notices of one replica that may wait to be received.
const NOTICES: usize = 256;

/// Under this name replicas talk.
pub const SERVICE: &str = "replica";

/// What an engine's agreement is asked.
pub type Asked<E> = <<E as Engine>::Agreement as Core>::Request;
/// What it answers.
pub type Answered<E> = <<E as Engine>::Agreement as Core>::Reply;
/// The way into a group's replica on this node.
pub type Door<E> = Inbox<Request<Asked<E>>, Reply<Answered<E>>>;

/// Every group of a node, and the way in.
pub type Doors<E> = BTreeMap<Gid, Door<E>>;

/// The replica's answer to a submit or a query, in the words of a service.
///
/// # Errors
///
/// What it refused.
pub fn done<R>(reply: Reply<R>) -> Result<Done, Refused> {
    match reply {
        Reply::Done(done) => Ok(done),
        Reply::Refused(refused) => Err(refused),
        _ => Err(Refused::Unknown),
    }
}

/// What one node asks another: of which group, and what.
pub type Call<E> = (Gid, Request<Asked<E>>);
/// Connections to the other nodes, for all groups of this one.
type Trunk<E> = Lanes<Call<E>, Reply<Answered<E>>>;

/// How other replicas of a group are reached.
struct Ways<E: Engine> {
    group: Gid,
    trunk: Trunk<E>,
}

impl<E: Engine> Calls<Request<Asked<E>>, Reply<Answered<E>>> for Ways<E> {
    fn call(
        &self,
        to: NodeId,
        request: Request<Asked<E>>,
    ) -> impl Future<Output = Result<Reply<Answered<E>>, CallError>> + Send + use<E> {
        self.trunk.call(to, (self.group, request))
    }
}

/// Which connection to a node a call takes.
fn lane<E: Engine>((_, request): &Call<E>) -> Lane {
    match request {
        Request::Engine(request) => E::lane(request),
        _ => Lane::Slow,
    }
}

/// How long an answer of another replica is waited for.
fn patience<E: Engine>((_, request): &Call<E>) -> Duration {
    match request {
        Request::Engine(request) => E::patience(request),
        Request::Chunk(_) => Duration::from_secs(5),
        _ => Duration::from_secs(2),
    }
}

/// A running node with one replica.
pub type Group<E> = Running<Door<E>>;

/// One of the running replicas of a node.
pub struct Member<E: Engine> {
    /// Its group.
    pub group: Gid,
    /// Its inbox.
    pub door: Door<E>,
    /// What its usher wants to be handled outside the replica.
    pub notices: mpsc::Receiver<Bytes>,
}

/// Recovers and starts a node with one replica. `fresh` is the state machine before any command;
/// `mounts` adds the services for clients.
///
/// # Errors
///
/// If the replica cannot be recovered, or the address is not available.
pub async fn open<E: Engine, M: StateMachine + Send + 'static>(
    engine: E,
    config: Config,
    storage: Storage,
    neighbours: Neighbours,
    fresh: M,
    mounts: impl FnOnce(Server, &Doors<E>) -> Server + Send,
) -> Result<Group<E>, OpenError> {
    let groups = vec![(engine, storage, fresh)];
    let (node, mut members) = open_all(groups, config, neighbours, mounts).await?;
    Ok(node.with(members.remove(0).door))
}

/// Like [`open`], for replicas of several groups. They share the listener and the connections.
///
/// # Errors
///
/// If a replica cannot be recovered, or the address is not available. No replica has run then.
pub async fn open_all<E: Engine, M: StateMachine + Send + 'static>(
    groups: Vec<(E, Storage, M)>,
    config: Config,
    neighbours: Neighbours,
    mounts: impl FnOnce(Server, &Doors<E>) -> Server + Send,
) -> Result<(Running, Vec<Member<E>>), OpenError> {
    let mut setup = Setup { groups: Vec::new(), config, neighbours };
    for (engine, storage, fresh) in groups {
        let restored = restore(&storage.snapshots, StreamId(storage.group.0), fresh)?;
        setup.groups.push((engine, storage, restored.map(|it| Typed::boxed(it) as AnyMachine)));
    }
    E::start(setup, Box::new(mounts)).await
}

type AnyMachine = Box<dyn Application + Send>;
pub(crate) type Mounts<'a, E> = Box<dyn FnOnce(Server, &Doors<E>) -> Server + Send + 'a>;
pub(crate) type Starting<'a, E> = BoxFuture<'a, Result<(Running, Vec<Member<E>>), OpenError>>;

/// A node whose state machines are restored, for [`Engine::start`].
pub struct Setup<E> {
    groups: Vec<(E, Storage, Restored<AnyMachine>)>,
    config: Config,
    neighbours: Neighbours,
}

/// The part of [`open_all`] that is the same for all state machines.
pub(crate) async fn start<E: Engine>(
    Setup { groups, config, neighbours }: Setup<E>,
    mounts: Mounts<'_, E>,
) -> Result<(Running, Vec<Member<E>>), OpenError> {
    let Neighbours { network, cluster, me, addrs, seed } = neighbours;
    let at = addrs.get(&me).cloned().unwrap_or_else(Addr::any);
    let nodes: Vec<NodeId> = addrs.keys().copied().collect();
    let hello = Hello { cluster, node: Some(me), service: SERVICE.to_owned() };
    let peers = PeersConfig { hello, addrs, bounds: Bounds::PEER, patience: patience::<E>, seed };
    let trunk: Trunk<E> = Lanes::new(&network, peers, lane::<E>);

    let (mut members, mut tasks) = (Vec::new(), Vec::new());
    for (engine, Storage { group, log, kept, snapshots, aside, seed, .. }, restored) in groups {
        let stream = StreamId(group.0);
        let (past, saved) = record::replay(kept, |past| past.collect())?;
        let agreement =
            engine.recover(seed, restored.applied, past).map_err(OpenError::Recovery)?;
        let core = ReplicaCore::with_application(config.clone(), agreement, restored);
        let (door, post) = inbox(limits::INBOX);
        let (librarian, worker) = Librarian::new(stream, snapshots, aside, door.clone());
        let (notice, notices) = mpsc::channel(NOTICES);
        let output = move |output: Output| match output {
            // The usher repeats a notice that is lost.
            Output::Notice(what) => drop(notice.try_send(what)),
            output => librarian.give(output),
        };
        let calls = Ways::<E> { group, trunk: trunk.clone() };
        tasks.push((Box::pin(drive(Life { me, core, saved, log, calls, post, output })), worker));
        members.push(Member { group, door, notices });
    }

    let listener = network.listen(&at).await.map_err(OpenError::listen(&at))?;
    let doors: Doors<E> = members.iter().map(|it| (it.group, it.door.clone())).collect();
    let for_peers = for_peers::<E>(doors.clone()).members(nodes);
    let server = Server::new(cluster, me).lanes(SERVICE, for_peers);
    let mut node = mounts(server, &doors).start(listener);
    for (driver, worker) in tasks {
        node.tasks.spawn_fallible(driver);
        // The directory is in use until a snapshot that is being written is complete.
        node.tasks.spawn_to_end(worker);
    }
    Ok((node, members))
}

/// The state machine in the newest intact snapshot, or `fresh` if there is none.
fn restore<M: StateMachine>(
    snapshots: &Snapshots,
    stream: StreamId,
    fresh: M,
) -> Result<Restored<M>, OpenError> {
    let newest = snapshots.newest(stream).map_err(OpenError::Snapshots)?;
    for damaged in &newest.damaged {
        tracing::error!(%damaged, "a snapshot is damaged; an older one is used");
    }
    let Some((_, image)) = newest.found else { return Ok(Restored::fresh(fresh)) };
    let why = "the newest snapshot was written by another version of this program, or is of \
               another machine: run the version that wrote it";
    Restored::open(&Bytes::from(image)).ok_or_else(|| OpenError::Recovery(why.to_owned()))
}

fn for_peers<E: Engine>(doors: Doors<E>) -> Mount {
    Mount::calls(Bounds::PEER, move |peer, (group, request): Call<E>| {
        let door = doors.get(&group).cloned();
        async move { Ok(door.ok_or_else(net::rpc::no_such_group)?.ask(peer, request).await) }
    })
}
