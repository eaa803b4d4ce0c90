//! `synod demo`: a fixed sequence of faults under load, a verdict, and a shell on the cluster.

use std::{
    io::IsTerminal,
    net::{Ipv4Addr, TcpListener},
    sync::Arc,
    time::{Duration, Instant},
};

use ::cluster::registry::{FIRST_SET, GroupId};
use clap::{Args, Parser};
use gateway::{Gateway, users::Users};
use history_checker::MarkKind;
use process_cluster::{
    Connections, Partition, ProcessCluster, Processes, REPLICAS, Topology, check_failed,
    cluster::{self, HealthyView},
};
use protocol::Gid;
use shardmaster::Change;
use viewservice::SERVICE_NODE;

use super::{
    flags::{ProcessClusterFlags, StoreKind},
    local_cluster::{Reporter, new_cluster, sharded_topology, supervise},
};
use crate::{
    commands::shell::{self, ShellFlags},
    endpoints::Endpoints,
    error::CliError,
    flags::{Format, parse_duration, value_name},
    monitor,
    parts::Parts,
};

/// The number of accounts in the bank workload.
const ACCOUNTS: u64 = 1_000;
/// The number of nodes of the sharded store: two groups, and a spare.
const NODES: u16 = 2 * REPLICAS + 1;
/// The silence after which the spare replaces a node.
const DOWN_AFTER: Duration = Duration::from_secs(5);

/// The flags of `synod demo`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DemoFlags {
    /// Run the demo on this kind of store.
    #[arg(long, value_name = "KIND", default_value = "shard")]
    store: StoreKind,
    /// Exit after the verdict instead of opening a shell.
    #[arg(long)]
    no_shell: bool,
    /// Wait this long between two events.
    #[arg(long, default_value = "1500ms")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    pause: Duration,
    #[command(flatten)]
    cluster: ProcessClusterFlags,
}

/// Runs the demo, whose shell has the commands of `program`. Fails if it is interrupted or a check fails.
pub(crate) async fn run(
    flags: &DemoFlags,
    parts: &Parts,
    program: clap::Command,
    format: Format,
) -> Result<(), CliError> {
    supervise(flags.cluster.dir.as_deref(), async |dir| {
        let can_partition = true;
        let reporter = Reporter::new(&flags.cluster, format)?;
        let sharded = sharded_topology(NODES, parts);
        let mut cluster = new_cluster(flags.store, sharded, &flags.cluster, dir, can_partition)?;
        cluster.nodes.down_after = Some(DOWN_AFTER);
        let _console = start_console(&cluster)?;
        let workload = cluster.start(ACCOUNTS).await?;

        let connections = cluster.connections.clone();
        let mut demo = Demo { cluster: &mut cluster, pause: flags.pause };
        demo.pause().await;
        match &connections {
            Connections::Kv(_) => demo.run_kv_faults().await?,
            Connections::Pb(store) => demo.run_pb_faults(store).await?,
            Connections::Shard(store) => demo.run_shard_faults(store.shardkv()).await?,
        }
        demo.pause().await;

        let store = value_name(&flags.store);
        let pause = flags.pause.as_millis();
        let name = parts.program_name();
        let command = format!("{name} demo --no-shell --store {store} --pause {pause}ms");
        reporter.finish(&mut cluster, workload, &command).await?;
        if !flags.no_shell && std::io::stdin().is_terminal() {
            open_shell(&mut cluster.nodes, &name, program, format).await?;
        }
        Ok(())
    })
    .await
}

/// Serves a console from this process, which no fault of the demo reaches, and prints its address.
fn start_console(cluster: &ProcessCluster) -> Result<Gateway, CliError> {
    let endpoints: Endpoints = cluster.nodes.client_addr().parse().map_err(check_failed)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let addr = listener.local_addr()?;
    let gateway = Gateway::start(gateway::Config {
        redis: None,
        http: Some(listener),
        store: None,
        certificates: None,
        users: Users::everybody(),
        limits: Arc::new(gateway::Limits::default),
        monitor: Arc::new(monitor::of_gateway(endpoints.addrs())),
    })?;
    cluster.recorder.log(&format!("watch it in a browser: http://{addr}/"));
    Ok(gateway)
}

/// Opens the shell on the demo's cluster. `name` is that of this program.
async fn open_shell(
    nodes: &mut Processes,
    name: &str,
    program: clap::Command,
    format: Format,
) -> Result<(), CliError> {
    let running = nodes.running().into_iter().zip(nodes.pids());
    let pids: Vec<_> = running.map(|(node, pid)| format!("{}={pid}", node.0)).collect();
    eprintln!("\nThe nodes run until you quit. Their process ids, for kill -9: {}", pids.join(" "));

    // Three lines fit on the screen, and show how to run a group by hand.
    if nodes.topology == Topology::Kv {
        eprintln!("These lines start a killed node again:");
        // The program may not be on the search path.
        let path = std::env::current_exe().unwrap_or_else(|_| name.into());
        for node in nodes.running() {
            let arguments = nodes.arguments(node);
            eprintln!(
                "  {} {} --data {}",
                path.display(),
                arguments.trim_end(),
                nodes.data_dir(node).display()
            );
        }
    }

    let command = format!("shell --addr {}", nodes.client_addr());
    eprintln!("$ {name} {command}");

    let flags = ShellFlags::try_parse_from(command.split(' ')).map_err(check_failed)?;
    shell::run(&flags, program, format).await
}

/// The fault sequences, one for each kind of store. Unsharded stores use `Gid::NONE` as their group
/// id.
struct Demo<'a> {
    cluster: &'a mut ProcessCluster,
    pause: Duration,
}

impl Demo<'_> {
    async fn run_kv_faults(&mut self) -> Result<(), CliError> {
        self.restart_leader(Gid::NONE).await?;
        self.isolate_leader(Gid::NONE, "the leader").await
    }

    async fn run_pb_faults(&mut self, store: &pbservice::Connections) -> Result<(), CliError> {
        self.restart_leader(Gid::NONE).await?;

        // The old primary still reaches its backup and the clients, but must stop answering.
        let old = self.record_view(cluster::wait_for_healthy_view(store, None).await?).primary;
        self.partition(Partition::Between(old, SERVICE_NODE), "the primary from the view service");
        self.record_view(cluster::wait_for_healthy_view(store, Some(old)).await?);
        self.heal().await;

        let HealthyView { primary, backup, .. } =
            cluster::wait_for_healthy_view(store, None).await?;
        self.partition(Partition::Between(primary, backup), "the primary from its backup");
        // Wait for a view in which a spare has replaced one of the two.
        let is_replaced = |new: &HealthyView| {
            ![primary, backup].iter().all(|old| [new.primary, new.backup].contains(old))
        };
        let poll =
            async || cluster::wait_for_healthy_view(store, None).await.ok().filter(is_replaced);
        let primary = self.record_view(cluster::wait_for("a new view", poll).await?).primary;
        self.heal().await;

        // The view service still receives the primary's pings, so the view stays and the clients
        // wait.
        let cut_at = self.cluster.recorder.now();
        self.partition(Partition::FromClients(primary), "the primary from the clients");
        self.heal().await;
        self.cluster.excuse_outage_since(cut_at);
        self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        self.pause().await;

        self.cluster.kill(&[SERVICE_NODE], "the view service: the others keep their view")?;
        self.pause().await;
        self.cluster.restart(&[SERVICE_NODE]).await?;
        self.pause().await;

        let HealthyView { primary, backup, .. } =
            self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        let role = "primary and backup: only their logs remain";
        self.cluster.cause_outage(&[primary, backup], role, self.pause).await?;
        self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        Ok(())
    }

    async fn run_shard_faults(&mut self, store: &shardkv::Connections) -> Result<(), CliError> {
        if let Some(bank) = &self.cluster.bank {
            let elapsed_ms = bank.abandon_transfer().await?.as_millis();
            self.cluster.recorder.log(&format!(
                "a coordinator crashed between prepare and commit; its keys were unlocked after \
                 {elapsed_ms} ms"
            ));
            self.pause().await;
        }
        // This comes before the other faults, so that no spare is left to replace their nodes.
        // The members of `serve` are fixed, and both of its groups have joined by now.
        if let Topology::Start(_) = self.cluster.nodes.topology {
            self.lose_node().await?;
            self.cluster.wait_for_groups(2).await?;
            self.pause().await;
        }

        let map = cluster::shard_map(store).await?;
        // One of the keys that all clients of the workload share.
        let shard = map.shard_of(b"shared/00");
        let to = map.groups.keys().copied().find(|gid| *gid != map.owner(shard));
        let to = to.ok_or_else(|| check_failed("the store has only one group"))?;
        let started = Instant::now();
        cluster::reconfigure(store, Change::Move(shard, to)).await?;
        let elapsed_ms = started.elapsed().as_millis();
        let text = format!("{shard}, which all clients use, moved to {to} in {elapsed_ms} ms");
        self.cluster.recorder.mark(MarkKind::Note, text);
        self.cluster.moves += 1;
        self.pause().await;

        self.restart_leader(to).await?;
        let from = map.owner(shard);
        self.isolate_leader(from, &format!("the leader of {from}")).await
    }

    /// Kills a node of the first set for good. It is not the registry's leader, because a new one
    /// would make the spares wait again before they form a group.
    async fn lose_node(&mut self) -> Result<(), CliError> {
        let view = cluster::settle(&mut self.cluster.nodes, "a stable store", |_| true).await?;
        let leader = view.leader(GroupId::Registry).map(|leader| leader.node);
        let node = view.registry.nodes_of(FIRST_SET).find(|node| Some(*node) != leader);
        let node = node.ok_or_else(|| check_failed("the first set has only one node"))?;
        self.cluster.kill(&[node], &format!("for good: a spare waits for {DOWN_AFTER:?}"))?;
        Ok(self.cluster.leave_dead(node).await?)
    }

    async fn restart_leader(&mut self, gid: Gid) -> Result<(), CliError> {
        let killed = self.cluster.kill_leader(gid).await?;
        self.pause().await;
        self.cluster.restart(&[killed]).await?;
        self.pause().await;
        Ok(())
    }

    async fn isolate_leader(&self, gid: Gid, role: &str) -> Result<(), CliError> {
        let old = self.cluster.wait_for_leader(gid, None).await?;
        self.partition(Partition::Isolate(old), &format!("node {}, {role}", old.0));
        let new = self.cluster.wait_for_leader(gid, Some(old)).await?;
        self.cluster.recorder.mark(MarkKind::Leader, format!("node {} took over", new.0));
        self.heal().await;
        Ok(())
    }

    fn record_view(&self, view: HealthyView) -> HealthyView {
        self.cluster.recorder.mark(MarkKind::Leader, view.to_string());
        view
    }

    fn partition(&self, partition: Partition, description: &str) {
        self.cluster.nodes.partition(partition);
        self.cluster.recorder.mark(MarkKind::Cut, format!("cut off {description}"));
    }

    /// Ends the partition after a pause.
    async fn heal(&self) {
        self.pause().await;
        self.cluster.nodes.partition(Partition::None);
        self.cluster.recorder.end_mark("cut off");
        self.cluster.recorder.log("healed the partition");
    }

    async fn pause(&self) {
        tokio::time::sleep(self.pause).await;
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod demo                           faults, a verdict, then a shell on the cluster
  synod demo --no-shell --seed 1       exit with the verdict
  synod demo --store kv                one group, whose leader is killed and cut off
  synod demo --store pb                a primary and a backup
  synod demo --html run.html           draw the requests and faults as a timeline
  synod demo --history run.jsonl       then: synod check history run.jsonl";
