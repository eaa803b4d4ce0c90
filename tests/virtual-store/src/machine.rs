//! A machine: its process of `synod start`, and the service manager that restarts it after an error.

use std::{
    cell::{Cell, RefCell},
    fmt,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use cluster::{
    Client, Config, Node, NodeError,
    probe::{Hosted, Probe, Prober, client_obstacle},
    storage::NodeFile,
};
use net::Addr;
use protocol::{Gid, NodeId};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep},
};
use virtual_hardware::Volume;
use virtual_time::event_log::{tell, trace};

use crate::{storage::VolumeStorage, workload::Workload};

/// The time after which a process is started again that has exited with an error.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The time between two probes of a node that is being rebuilt.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

pub struct Machine {
    pub addr: Addr,
    /// Its `--zone`, or empty.
    pub zone: Cell<&'static str>,
    /// Its name is the address of the node.
    pub hardware: Arc<virtual_hardware::Machine>,
    /// The client through which the process serves Redis and HTTP, once it has connected.
    pub client: RefCell<Option<Client>>,
    /// Whether the process has exited because its cluster has removed it.
    pub is_removed: Cell<bool>,
    /// The time at which the node has started, while it runs.
    pub started_at: Cell<Option<Instant>>,
    /// The prober behind `/ready`. Each process has a new one.
    prober: RefCell<Rc<Prober>>,
    process: RefCell<Option<Process>>,
}

fn new_prober(hardware: &virtual_hardware::Machine) -> Rc<Prober> {
    Rc::new(Prober::new(hardware.network(), hardware.name().into(), Hosted::ByRegistry))
}

struct Process {
    task: JoinHandle<()>,
    /// Dropping this sends SIGTERM.
    terminate: oneshot::Sender<()>,
}

impl Machine {
    pub fn new(hardware: Arc<virtual_hardware::Machine>, zone: &'static str) -> Rc<Self> {
        Rc::new(Self {
            prober: new_prober(&hardware).into(),
            addr: hardware.name().into(),
            zone: zone.into(),
            hardware,
            client: RefCell::new(None),
            is_removed: Cell::new(false),
            started_at: Cell::new(None),
            process: RefCell::new(None),
        })
    }

    pub fn is_running(&self) -> bool {
        self.process.borrow().as_ref().is_some_and(|process| !process.task.is_finished())
    }

    /// Returns whether the machine is in `zone`, or nobody has said where it is.
    pub fn may_be_in(&self, zone: &str) -> bool {
        [zone, ""].contains(&self.zone.get())
    }

    /// Returns the data directory.
    pub fn volume(&self) -> Arc<Volume> {
        self.hardware.volume().expect("the operator leaves no machine without a volume")
    }

    fn node_file(&self) -> Option<NodeFile> {
        NodeFile::read(&*self.volume().disk("")).ok()
    }

    /// Returns the id of the node in the directory.
    pub fn node(&self) -> Option<NodeId> {
        Some(self.node_file()?.id)
    }

    /// Returns the set of which the directory has replicas.
    pub fn set(&self) -> Option<Gid> {
        Some(self.node_file()?.replicas.first()?.set())
    }

    /// Returns whether the directory has replicas, but of another set than `set`.
    pub fn is_in_other_set(&self, set: Gid) -> bool {
        self.set().is_some_and(|own| own != set)
    }

    /// Starts the process with `options`, unless it runs.
    pub fn start(self: &Rc<Self>, options: Config, workload: Rc<Workload>) {
        if self.is_running() {
            return;
        }

        let hardware = Arc::clone(&self.hardware);
        let config = Config {
            listen: self.addr.clone(),
            zone: self.zone.get().to_owned(),
            storage: Arc::new(VolumeStorage { volume: self.volume(), has_latency: true }),
            network: self.hardware.network(),
            clock: Arc::new(move || hardware.time_of_day()),
            ..options
        };

        self.is_removed.set(false);
        let (terminate, signal) = oneshot::channel();
        let task = spawn_local(Rc::clone(self).manage(config, workload, signal));
        self.process.replace(Some(Process { task, terminate }));
    }

    async fn manage(
        self: Rc<Self>,
        config: Config,
        workload: Rc<Workload>,
        mut signal: oneshot::Receiver<()>,
    ) {
        loop {
            self.prober.replace(new_prober(&self.hardware));
            self.hardware.forget_names();
            self.started_at.set(Some(Instant::now()));
            let result = match Node::start(config.clone()).await {
                Ok(mut node) => tokio::select! {
                    result = node.wait() => result,
                    () = self.serve(&workload) => unreachable!("a client works until it is stopped"),
                    _ = &mut signal => {
                        let _ = node.shutdown().await;
                        return;
                    }
                },
                Err(error) => Err(error),
            };

            self.started_at.set(None);
            self.client.take();
            match result {
                Ok(()) | Err(NodeError::Retired(_) | NodeError::Displaced(_)) => {
                    self.is_removed.set(true);
                    tell(&format!("{self} exits, because it was removed"));
                    return;
                }
                Err(error @ (NodeError::Disk { .. } | NodeError::Open(_))) => {
                    trace(&format!("{self} exits: {error}"));
                }
                Err(error) => panic!("{self} exits: {error}"),
            }

            tokio::select! {
                () = sleep(RESTART_DELAY) => {}
                _ = &mut signal => return,
            }
        }
    }

    /// Connects the process's own client as a gateway does, and lets it work.
    async fn serve(&self, workload: &Workload) {
        let client = loop {
            match Client::connect_over(self.hardware.network(), self.addr.as_str()).await {
                Ok(client) => break client,
                Err(_) => sleep(RESTART_DELAY).await,
            }
        };
        self.client.replace(Some(client.clone()));
        workload.run(client).await;
    }

    /// Stops the process with SIGTERM.
    pub async fn stop(&self) {
        let Some(Process { task, terminate }) = self.process.take() else { return };
        self.started_at.set(None);
        drop(terminate);
        drop(task.await);
        self.client.take();
    }

    /// Cuts the power, and returns once the node's tasks have ended.
    pub async fn crash(&self) {
        self.hardware.cut_power();
        self.end_process().await;
    }

    /// Cuts the power, and exchanges the volume before anything can start the process again.
    pub async fn swap_volume(&self, new: Arc<Volume>) -> Arc<Volume> {
        self.hardware.cut_power();
        let old = self.volume();
        self.hardware.insert_volume(new);
        self.is_removed.set(false);
        self.end_process().await;
        old
    }

    async fn end_process(&self) {
        self.started_at.set(None);
        self.client.take();
        let process = self.process.take();
        if let Some(process) = &process {
            process.task.abort();
        }
        sleep(Duration::from_millis(1)).await;
    }

    /// Asks the node about itself, as `/health` and `/ready` do.
    pub async fn probe(&self) -> Result<Probe, String> {
        let prober = Rc::clone(&self.prober.borrow());
        prober.ask().await
    }

    /// Keeps requiring that the node is not ready as a learner of a set that has no use for one. It is a
    /// learner so briefly that the operator rarely acts at that moment.
    pub async fn check_votes_when_ready(&self) -> ! {
        loop {
            sleep(PROBE_INTERVAL).await;
            let probe = self.probe().await;
            let Ok(probe @ Probe { registry: Some(registry), id, .. }) = &probe else { continue };

            let is_odd =
                registry.set_of(*id).is_some_and(|set| registry.staying(set).count() % 2 == 1);
            let statuses = probe.replicas.iter().flat_map(|replica| &replica.status);
            let mut memberships = statuses.flat_map(|status| &status.replica.consensus.membership);
            if is_odd && memberships.any(|membership| !membership.is_voter(*id)) {
                assert!(!probe.obstacles().await.is_empty(), "truth: {self} is a ready learner");
            }
        }
    }

    /// Returns the reasons for which `/ready` answers 503.
    pub async fn obstacles(&self) -> Vec<String> {
        let Some(client) = self.client.borrow().clone() else {
            return vec!["its client has not connected".to_owned()];
        };
        let mut obstacles = match self.probe().await {
            Ok(probe) => probe.obstacles().await,
            Err(cause) => vec![cause],
        };
        if let Some(obstacle) = client_obstacle(&client).await {
            obstacles.push(obstacle);
        }
        obstacles
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node().map_or("empty".to_owned(), |node| format!("node {}", node.0));
        write!(f, "{} ({node})", self.addr.as_str().trim_end_matches(":7001"))
    }
}
