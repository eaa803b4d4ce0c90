//! The project *primary/backup*: a linearizable key/value store on servers that follow a view service.
//!
//! A server talks to Synod's view service through a [`Pinger`], and a client through a [`ViewClient`].

use std::{fmt, process::ExitCode};

use net::{Identity, PeerTransport};
use protocol::{CallId, Gid, NodeId, Time};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
pub use viewservice::ViewRole as Role;
use viewservice::{
    BackupReport, Member, PING_INTERVAL, PingerEvent, RequestError, ViewNum, server::NodeOptions,
};

use crate::{Client, Host, Operation, Program, key_value, machine::Port, processes};

/// The servers.
pub const SERVERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The node of the view service, n0. It never fails, but a partition can cut it off.
pub const VIEW_SERVICE: NodeId = viewservice::SERVICE_NODE;

/// A primary/backup store.
pub trait Design: 'static {
    /// The client.
    type Client: Client<Operation>;

    /// Runs one of the [`SERVERS`] for ever. After a crash it is called again. Write it as an `async fn`.
    fn run_server(host: Host) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Runs the node [`VIEW_SERVICE`] for ever. The default is Synod's view service, from chapter 2.
    ///
    /// A view service of your own gets its requests through [`Host::serve`], like any server.
    /// [`Pinger`] and [`ViewClient`] do not work with it.
    fn run_view_service(host: Host) -> impl Future<Output = anyhow::Result<()>> + Send {
        async move {
            let options = NodeOptions {
                network: host.network(),
                me: VIEW_SERVICE,
                addr: host.addr(VIEW_SERVICE, Port::Layer),
                storage: host.storage("views", Gid::NONE)?,
            };
            let mut service = viewservice::server::open(options).await?;
            Ok(service.wait().await?)
        }
    }
}

/// Returns all that runs in this project.
#[must_use]
pub fn program<D: Design>() -> Program<Operation> {
    Program {
        servers: [&[VIEW_SERVICE], &SERVERS[..]].concat(),
        run_server: |host| {
            if host.id() == VIEW_SERVICE {
                Box::pin(D::run_view_service(host))
            } else {
                Box::pin(D::run_server(host))
            }
        },
        new_client: |host| Box::new(D::Client::new(host)),
    }
}

/// The `main` of a program that runs the design as real processes, with a shell.
pub fn run<D: Design>() -> ExitCode {
    processes::main(&program::<D>(), &key_value::COMMANDS)
}

/// A view, as one machine sees it. The default is view 0, which names no servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// Grows with each change. All machines agree on the primary and the backup of a number.
    pub number: u64,
    /// The primary, which only view 0 lacks.
    pub primary: Option<NodeId>,
    /// The backup. It begins each view without the primary's state.
    pub backup: Option<NodeId>,
    /// The role of this machine. A role belongs to one incarnation, so a server that has restarted is idle,
    /// even while `primary` or `backup` still has its id. A client is always idle.
    pub role: Role,
}

impl View {
    /// Returns `view` as the server `me` sees it, or as a client does.
    fn seen_by(me: Option<Member>, view: &viewservice::View) -> Self {
        Self {
            number: view.number.0,
            primary: view.primary.as_ref().map(|server| server.member.node),
            backup: view.backup.as_ref().map(|server| server.member.node),
            role: me.map_or(Role::Idle, |me| view.role(me)),
        }
    }
}

impl Default for View {
    fn default() -> Self {
        Self::seen_by(None, &viewservice::View::default())
    }
}

/// Shows the view as `view 2 {n1, n2}`, with `-` for a role that nobody has.
impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |server: Option<NodeId>| server.map_or("-".to_owned(), |id| id.to_string());
        write!(f, "view {} {{{}, {}}}", self.number, name(self.primary), name(self.backup))
    }
}

/// A server's connection to Synod's view service. You may clone it for each task.
///
/// It pings every 100 ms in a task of its own, whatever the server is doing. The view service gives up on
/// a server after 500 ms without a ping. It takes a server that has restarted for an empty one.
#[derive(Clone)]
pub struct Pinger {
    views: watch::Receiver<View>,
    /// The number of the newest view that the server has acknowledged.
    acknowledged: watch::Sender<Option<u64>>,
}

impl Pinger {
    /// Begins to ping as a new incarnation of this server. Call it once in `run_server`.
    #[must_use]
    pub fn start(host: &Host) -> Self {
        let (view_sender, views) = watch::channel(View::default());
        let acknowledged = watch::Sender::new(None);
        tokio::spawn(ping(host.clone(), view_sender, acknowledged.clone()));
        Self { views, acknowledged }
    }

    /// Returns the newest view that this server has heard of. It can change during any `.await`, and the
    /// view service may already have a newer one.
    #[must_use]
    pub fn view(&self) -> View {
        *self.views.borrow()
    }

    /// Waits until [`view`](Self::view) is newer than the last result of this method, and returns it.
    /// So views can be skipped. This can be a branch of `tokio::select!`, and then loses no change.
    pub async fn next_view(&mut self) -> View {
        if self.views.changed().await.is_err() {
            // The machine is shutting down.
            return std::future::pending().await;
        }
        *self.views.borrow_and_update()
    }

    /// Acknowledges the view `number`, as its primary: the backup has the whole state, and in this view
    /// no client will be answered without the backup. Only then can the backup be promoted.
    ///
    /// It has no effect on any other view. A view without a backup needs no acknowledgment.
    pub fn acknowledge(&self, number: u64) {
        self.acknowledged.send_if_modified(|newest| {
            let is_newer = Some(number) > *newest;
            *newest = Some(number).max(*newest);
            is_newer
        });
    }
}

/// Makes the calls that the view service's own pinger asks for, and publishes each new view.
async fn ping(host: Host, views: watch::Sender<View>, acknowledged: watch::Sender<Option<u64>>) {
    let me = host.id();
    let service_addr = host.addr(VIEW_SERVICE, Port::Layer);
    let identity = Identity::caller(Some(me));
    let service = viewservice::connect(host.network(), identity, service_addr, host.random());

    let mut pinger = viewservice::Pinger::new(me, host.addr(me, Port::Calls).to_string(), vec![]);
    let mut acknowledgments = acknowledged.subscribe();
    let mut last_delivered = None;
    let started_at = Instant::now();
    let now = || Time::ZERO.plus(started_at.elapsed());
    // Only one call is in flight, so one id is enough.
    let call = CallId::default();

    loop {
        // An acknowledgment does not wait for the next ping.
        if timeout(pinger.deadline().since(now()), acknowledgments.changed()).await.is_ok() {
            pinger.ping_soon();
        }

        let known = views.borrow().number;
        let is_initialized = *acknowledgments.borrow() == Some(known);
        let report = BackupReport { is_initialized, is_lost: false };
        let Some(request) = pinger.poll(now(), ViewNum(known), report) else { continue };

        pinger.on_sent(call);
        let Ok(reply) = service.call(VIEW_SERVICE, request).await else {
            pinger.on_failed(now(), call);
            continue;
        };

        match pinger.on_reply(now(), call, reply) {
            PingerEvent::View(view) if view.number.0 > known => {
                let view = View::seen_by(pinger.member(), &view);
                log_new_view(view);
                views.send_replace(view);
            }
            PingerEvent::View(view) if is_initialized && last_delivered != Some(known) => {
                last_delivered = Some(known);
                if let Some(backup) = view.backup {
                    let backup = backup.member.node;
                    tracing::info!("has acknowledged view {known}, so {backup} can be promoted");
                }
            }
            PingerEvent::Error(RequestError::Superseded { .. }) => {
                panic!("this server has a newer `Pinger`: call `start` once, and clone its result")
            }
            // After a quick restart, the id is in use for a moment. The pinger tries again.
            _ => {}
        }
    }
}

fn log_new_view(view: View) {
    match (view.role, view.backup) {
        // Without this line, the log of a primary that never acknowledges would have no hint of that bug.
        (Role::Primary, Some(backup)) => tracing::info!(
            "hears of {view}, and is primary; until it calls `acknowledge({})`, {backup} cannot be promoted",
            view.number
        ),
        (role, _) => tracing::info!("hears of {view}, and is {role}"),
    }
}

/// A client's connection to Synod's view service.
#[derive(Clone)]
pub struct ViewClient(viewservice::ViewClient);

impl ViewClient {
    /// Creates the connection. Keep it for all operations of the client.
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self(viewservice::ViewClient::new(host.network(), host.addr(VIEW_SERVICE, Port::Layer)))
    }

    /// Asks for the current view, and keeps asking until the view service answers.
    pub async fn view(&self) -> View {
        loop {
            match self.0.get().await {
                Ok(view) => return View::seen_by(None, &view),
                Err(_) => sleep(PING_INTERVAL).await,
            }
        }
    }
}
