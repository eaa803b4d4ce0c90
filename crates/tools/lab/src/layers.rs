//! How each layer's simulation starts, and what its clients and operators can do.

mod shards;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use group_simulation::GroupParams;
use history_checker::{Invocation, Linearizability};
use layer_simulations::{
    Layer::{Shardkv, Txn2pc},
    kv::{self, KvStore, present::proposal, script::KvCluster},
    locks::{self, LockService},
    pb::{self, PbStore, PrimaryBackup, script::PbCluster},
    present::{Groups, client_name},
    replacements::{STEP_INTERVAL, replace},
    sim_cluster::{SimCluster, SimStore, append, get, put},
    workload::WorkloadParams,
};
use paxosrsm::message::Request;
use protocol::{NodeId, Time};
use shards::Shards;
use simulator::{CheckResult, DurationRange, Fault, FaultPlan, reliable_plan};

use crate::{
    arguments::Arguments,
    session::{Layer, Session, Simulation},
};

/// The name of each layer, and commands that the page offers. It replaces `#` by a new number.
pub const LAYERS: [(&str, &[&str]); 6] = [
    ("pbservice", &["put A x #", "append A x #", "get B x"]),
    ("paxos", &["propose n1 v#", "propose n2 v#", "propose n3 v#"]),
    ("kvpaxos", &["put A x #", "append A x #", "get B x"]),
    ("shardkv", &["append A a #", "get B a", "move 1 1", "move 1 2"]),
    ("lockmgr", &["acquire A m", "acquire B m", "acquire B m S", "release A m", "release B m"]),
    ("txn2pc", &["txn A a=# b=#", "txn B a=# b=#", "txn B a b", "kill A", "move 1 1"]),
];

/// The time that a message takes, and a sync. Both are long enough to tell the events apart.
const DELAY: DurationRange =
    DurationRange::new(Duration::from_micros(1000), Duration::from_micros(1500));
const CLIENT_DELAY: Duration = Duration::from_millis(1);
/// The number of clients that take commands: A and B. Durable servers also have C.
const CLIENTS: usize = 2;
/// The longest pause of a client that makes random operations.
const THINK_TIME: Duration = Duration::from_millis(100);
const LEASE: Duration = Duration::from_secs(10);
/// The time in which a store settles before the reader sees it.
const WARM_UP: Duration = Duration::from_millis(300);
/// Linearizability is checked while the history has at most this many operations.
const MAX_CHECKED_OPERATIONS: usize = 200;
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The options of `start`.
struct Setup {
    plan: FaultPlan,
    group: GroupParams,
    workload: WorkloadParams,
    /// The number of clients, including those that make random operations.
    clients: usize,
}

/// Executes `start LAYER OPTION...`.
pub(crate) fn start(arguments: &mut Arguments<'_>) -> Result<Box<dyn Simulation>> {
    let layer = arguments.text("a layer")?;
    // The process has this mutant enabled already, or runs the commands without it.
    arguments.0.take_key("mutant");
    let setup = Setup::parse(layer, arguments)?;

    Ok(match layer {
        "pbservice" => {
            let is_durable = arguments.option("durable", 0..=1)? == Some(1);
            let has_random_clients = setup.clients > CLIENTS;
            ensure!(!(is_durable && has_random_clients), "durable servers have no random clients");
            Box::new(Servers::start(setup, is_durable))
        }
        "paxos" => Box::new(Replicas::start_paxos(setup)),
        "kvpaxos" => {
            let hides_paxos = arguments.option("paxos", 0..=1)? == Some(0);
            let presenter = if hides_paxos { Groups::WithoutPaxos } else { Groups::WithPaxos };
            Box::new(Replicas::start_store(setup, presenter))
        }
        "shardkv" => Box::new(Shards::start(setup, Shardkv, arguments)?),
        "txn2pc" => Box::new(Shards::start(setup, Txn2pc, arguments)?),
        "lockmgr" => Box::new(Locks::start(setup)),
        _ => bail!("there is no such layer; use {}", LAYERS.map(|(name, _)| name).join(", ")),
    })
}

impl Setup {
    /// Takes the options that several layers have.
    fn parse(layer: &str, arguments: &mut Arguments<'_>) -> Result<Self> {
        let mut plan = reliable_plan(arguments.option("seed", 0..=u64::MAX)?.unwrap_or(1));
        plan.profile.delay = DELAY;
        plan.profile.sync_latency = DELAY;

        let mut group = GroupParams::new(arguments.option("replicas", 1..=5)?.unwrap_or(3) as u16);
        if matches!(layer, "paxos" | "kvpaxos") {
            group.spares = arguments.option("spares", 0..=1)?.unwrap_or(0) as u16;
        }
        if let Some(bytes) = arguments.option("snapshot", 1..=(1 << 30))? {
            group.snapshot_bytes = bytes;
            group.trailing_slots = 0;
        }

        let load = arguments.option("load", 0..=2)?.unwrap_or(0) as usize;
        ensure!(
            load == 0 || !matches!(layer, "paxos" | "txn2pc"),
            "this layer has no random clients"
        );
        let mut workload =
            WorkloadParams { max_think_time: THINK_TIME, ..WorkloadParams::SCRIPTED };
        workload.mix.keys = 2;
        workload.mix.has_cas = false;

        Ok(Self { plan, group, workload, clients: CLIENTS + load })
    }
}

/// Lets the store settle, and then starts the clients after the first two.
fn warm_up<S: SimStore>(cluster: &mut SimCluster<S>) {
    cluster.run_for(WARM_UP);
    for client in CLIENTS..cluster.world.system.workload().history.clients.len() {
        cluster.world.system.workload_mut().random_clients.insert(client);
        cluster.world.with_io(|store, io| store.on_submit(client, io));
    }
}

/// Takes the name of one of the first `count` clients.
fn client(arguments: &mut Arguments<'_>, count: usize) -> Result<usize> {
    let name = arguments.text("a client, such as A")?;
    let index = (0..count).find(|index| client_name(*index) == name);
    index.with_context(|| format!("{name} is no client that takes commands in this layer"))
}

/// Submits the operation that `parse` makes of the arguments after the client.
fn submit<S: SimStore>(
    cluster: &mut SimCluster<S>,
    arguments: &mut Arguments<'_>,
    parse: impl FnOnce(&mut Arguments<'_>) -> Result<Invocation>,
) -> Result<Option<String>> {
    let workload = cluster.world.system.workload();
    let client = client(arguments, workload.history.clients.len() - workload.random_clients.len())?;
    let name = client_name(client);
    ensure!(!cluster.is_busy(client), "{name} still waits for a reply; let the run go on first");
    cluster.submit(client, parse(arguments)?);
    Ok(Some(format!("{name} begins its operation.")))
}

/// Executes `put`, `append` or `get`.
fn access_key<S: SimStore>(
    cluster: &mut SimCluster<S>,
    name: &str,
    arguments: &mut Arguments<'_>,
) -> Result<Option<String>> {
    let write = match name {
        "put" => put,
        "append" => append,
        "get" => return submit(cluster, arguments, |rest| Ok(get(rest.text("a key")?))),
        _ => return Ok(None),
    };
    submit(cluster, arguments, |rest| {
        Ok(write(rest.text("a key")?, rest.text("a value")?.to_owned()))
    })
}

/// Checks the clients' history whenever it has grown.
#[derive(Default)]
struct HistoryCheck {
    checked: usize,
}

impl HistoryCheck {
    fn check<S: SimStore>(&mut self, cluster: &SimCluster<S>) -> CheckResult {
        let count = cluster.history().len();
        if count == self.checked || count > MAX_CHECKED_OPERATIONS {
            return Ok(());
        }
        self.checked = count;

        let operations = cluster.world.system.workload().history.operations();
        let Linearizability::Illegal(violation) =
            history_checker::check(&operations, CHECK_TIMEOUT).linearizability
        else {
            return Ok(());
        };
        let key = violation.culprit.key().unwrap_or_default().escape_ascii();
        Err(format!("linearizability: no order of the operations on {key} explains this result"))
    }
}

/// One Paxos group, with or without the clients of the key/value store.
struct Replicas {
    history: HistoryCheck,
    nodes: Vec<NodeId>,
    spare: Option<NodeId>,
    replacing: Option<Replacement>,
}

/// The operator's replacement of the member `old` by the spare `new`.
struct Replacement {
    old: NodeId,
    new: NodeId,
    next_step_at: Time,
}

impl Replicas {
    /// Starts a group without clients.
    fn start_paxos(setup: Setup) -> Session<Self> {
        let (layer, cluster) = Self::build(setup, Groups::WithPaxos);
        Session::new(layer, cluster, "The nodes start with empty logs, and without a leader.")
    }

    /// Starts a group with the clients of the key/value store.
    fn start_store(setup: Setup, presenter: Groups) -> Session<Self> {
        let client_count = setup.clients;
        let (layer, mut cluster) = Self::build(setup, presenter);

        let members = cluster.members();
        let clients = cluster.add_clients(client_count, &members);
        cluster.wait_for_leader(&members);
        cluster.execute(clients[0], put("x", "0"));
        cluster.execute(clients[1], get("x"));
        warm_up(&mut cluster);
        Session::new(layer, cluster, "The store has a leader and one key.")
    }

    fn build(Setup { plan, group, workload, .. }: Setup, presenter: Groups) -> (Self, KvCluster) {
        let nodes: Vec<_> = (1..=group.replicas + group.spares).map(NodeId).collect();
        let spare = if group.spares > 0 { nodes.last().copied() } else { None };
        let layer = Self { history: HistoryCheck::default(), nodes, spare, replacing: None };

        let mut cluster =
            KvCluster::new(kv::Params { group, workload, ..kv::Params::new(0) }, plan);
        cluster.world.present(Box::new(presenter), CLIENT_DELAY);
        (layer, cluster)
    }
}

impl Layer for Replicas {
    type Store = KvStore;

    fn act(
        &mut self,
        cluster: &mut KvCluster,
        name: &str,
        arguments: &mut Arguments<'_>,
    ) -> Result<Option<String>> {
        match name {
            // The clients' history would lack such a write.
            "propose" if cluster.world.system.workload().history.clients.is_empty() => {
                let node = arguments.node(&self.nodes)?;
                let (id, command) = proposal(arguments.text("a value")?);
                let request = Request::command(command);
                cluster.world.with_io(|_, io| io.request(Duration::ZERO, node, id, request));
                Ok(Some(String::new()))
            }
            "cas" => submit(cluster, arguments, |rest| {
                let key = rest.text("a key")?.into();
                let expect = Some(rest.text("the expected value")?.into());
                Ok(Invocation::Cas { key, expect, value: rest.text("the new value")?.into() })
            }),
            "replace" => {
                let old = arguments.node(&self.nodes)?;
                let new = self.spare.take_if(|spare| *spare != old);
                let new = new.context("no other node is a spare; start the run with spares=1")?;
                // The simulation takes a node that stops after its removal for a failure.
                cluster.inject(Fault::LoseDisk(old));
                self.replacing = Some(Replacement { old, new, next_step_at: Time::ZERO });
                Ok(Some(format!("The operator turns {old} off for good, to replace it by {new}.")))
            }
            _ => access_key(cluster, name, arguments),
        }
    }

    fn after_step(&mut self, cluster: &mut KvCluster) -> CheckResult {
        let now = cluster.world.now();
        if let Some(replacement) = self.replacing.take_if(|next| next.next_step_at <= now) {
            let is_done = replace(cluster, &self.nodes, replacement.old, replacement.new)?;
            if !is_done {
                let next_step_at = now.plus(STEP_INTERVAL);
                self.replacing = Some(Replacement { next_step_at, ..replacement });
            }
        }
        self.history.check(cluster)
    }
}

/// A view service and its servers.
struct Servers(HistoryCheck);

impl Servers {
    fn start(Setup { plan, group, workload, clients }: Setup, is_durable: bool) -> Session<Self> {
        let params = pb::Params { workload, is_durable, ..pb::Params::new(group.replicas.max(2)) };
        let mut cluster = PbCluster::paired(params, plan);
        cluster.world.present(Box::new(PrimaryBackup), CLIENT_DELAY);

        let clients = cluster.add_clients(clients);
        cluster.execute(clients[0], put("x", "0"));
        warm_up(&mut cluster);

        let mut introduction = "n1 is the primary and n2 its backup. The servers keep no log.";
        if is_durable {
            // Group commit takes three writers: two append while the sync of the first is running.
            for client in [clients[1], cluster.add_client()] {
                cluster.execute(client, put("x", "0"));
            }
            introduction = "n1 is the primary and n2 its backup. Each server keeps a log.";
        }
        Session::new(Self(HistoryCheck::default()), cluster, introduction)
    }
}

impl Layer for Servers {
    type Store = PbStore;

    fn act(
        &mut self,
        cluster: &mut PbCluster,
        name: &str,
        arguments: &mut Arguments<'_>,
    ) -> Result<Option<String>> {
        access_key(cluster, name, arguments)
    }

    fn after_step(&mut self, cluster: &mut PbCluster) -> CheckResult {
        self.0.check(cluster)
    }
}

/// The lock service.
struct Locks;

impl Locks {
    fn start(Setup { plan, group, mut workload, clients }: Setup) -> Session<Self> {
        // Longer than a long poll.
        workload.timeout = Duration::from_secs(1);
        let mut cluster = SimCluster::new(locks::Params { group, workload, lease: LEASE }, plan);
        cluster.world.present(Box::new(Groups::WithoutPaxos), CLIENT_DELAY);

        for _ in 0..clients {
            let client = cluster.world.system.add_client();
            cluster.execute(client, get("lease"));
        }
        warm_up(&mut cluster);
        Session::new(
            Self,
            cluster,
            "Each client has opened a session, with a lease of ten seconds.",
        )
    }
}

impl Layer for Locks {
    type Store = LockService;

    fn act(
        &mut self,
        cluster: &mut SimCluster<LockService>,
        name: &str,
        arguments: &mut Arguments<'_>,
    ) -> Result<Option<String>> {
        // `layer_simulations::locks` says what these operations stand for.
        let parse: fn(&mut Arguments<'_>) -> Result<Invocation> = match name {
            "acquire" => |rest| match (rest.text("a lock")?, rest.0.next_pos()) {
                (lock, None | Some("X")) => Ok(put(lock, "")),
                (lock, Some("S")) => Ok(append(lock, "")),
                _ => bail!("the mode is X or S"),
            },
            "release" => |rest| Ok(Invocation::Delete { key: rest.text("a lock")?.into() }),
            "renew" => |_| Ok(get("lease")),
            _ => return Ok(None),
        };
        submit(cluster, arguments, parse)
    }

    fn after_step(&mut self, _: &mut SimCluster<LockService>) -> CheckResult {
        Ok(())
    }
}
