//! `synod demo`: a fixed sequence of faults under load, a verdict, and a shell on the cluster.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use clap::{Args, Parser, builder::FalseyValueParser};
use histcheck::MarkKind;
use protocol::Gid;
use shardmaster::Change;
use testbed::{
    Connections, GROUPS, Partition, Processes, Testbed, check_failed,
    cluster::{self, HealthyView},
};
use viewservice::SERVICE_NODE;

use crate::{
    commands::shell::{self, ShellFlags},
    error::CliError,
    flags::{Format, StoreKind, TestbedFlags, parse_duration, value_name},
    local_cluster::{Reporter, new_testbed, supervise},
};

/// The number of accounts in the bank workload.
const ACCOUNTS: u64 = 1_000;

/// The flags of `synod demo`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DemoFlags {
    /// Run the demo on this kind of store.
    #[arg(long, env = "SYNOD_STORE", value_name = "KIND", default_value = "shard")]
    store: StoreKind,
    /// Exit after the verdict instead of opening a shell.
    #[arg(long, env = "SYNOD_NO_SHELL", value_parser = FalseyValueParser::new())]
    no_shell: bool,
    /// Wait this long between two events.
    #[arg(long, env = "SYNOD_PAUSE", default_value = "1500ms")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    pause: Duration,
    #[command(flatten)]
    testbed: TestbedFlags,
}

/// Runs the demo. Fails if it is interrupted or a check fails.
pub(crate) async fn run(flags: &DemoFlags, format: Format) -> Result<(), CliError> {
    supervise(flags.testbed.dir.as_deref(), async |dir| {
        let can_partition = true;
        let reporter = Reporter::new(&flags.testbed, format)?;
        let mut testbed = new_testbed(flags.store, &flags.testbed, dir, can_partition)?;
        // The last group joins during the demo.
        let workload = testbed.start(GROUPS - 1, ACCOUNTS).await?;
        let connections = testbed.connections.clone();
        let mut demo = Demo { testbed: &mut testbed, pause: flags.pause };
        demo.pause().await;
        match &connections {
            Connections::Kv(_) => demo.run_kv_faults().await?,
            Connections::Pb(store) => demo.run_pb_faults(store).await?,
            Connections::Shard(store) => demo.run_shard_faults(store).await?,
        }
        demo.pause().await;
        let store = value_name(&flags.store);
        let pause = flags.pause.as_millis();
        let command = format!("demo --no-shell --store {store} --pause {pause}ms");
        reporter.finish(&mut testbed, workload, &command).await?;
        if !flags.no_shell && std::io::stdin().is_terminal() {
            open_shell(&testbed.nodes, format).await?;
        }
        Ok(())
    })
    .await
}

/// Opens `synod shell` on the demo's cluster.
async fn open_shell(nodes: &Processes, format: Format) -> Result<(), CliError> {
    let pids = nodes.running().into_iter().zip(nodes.pids());
    let pids: Vec<_> = pids.map(|(node, pid)| format!("{}={pid}", node.0)).collect();
    eprintln!("\nThe nodes run until you quit. Their process ids, for kill -9: {}", pids.join(" "));
    let command = format!("shell --addr {}", nodes.client_addr());
    eprintln!("$ synod {command}");
    let flags = ShellFlags::try_parse_from(command.split(' ')).map_err(check_failed)?;
    shell::run(&flags, format).await
}

/// The fault sequences, one for each kind of store. Unsharded stores use `Gid::NONE` as their group
/// id.
struct Demo<'a> {
    testbed: &'a mut Testbed,
    pause: Duration,
}

impl Demo<'_> {
    async fn run_kv_faults(&mut self) -> Result<(), CliError> {
        self.restart_leader().await?;
        self.isolate_leader(Gid::NONE, "the leader").await
    }

    async fn run_pb_faults(&mut self, store: &pbservice::Connections) -> Result<(), CliError> {
        self.restart_leader().await?;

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
        let cut_at = self.testbed.recorder.now();
        self.partition(Partition::FromClients(primary), "the primary from the clients");
        self.heal().await;
        self.testbed.excuse_outage_since(cut_at);
        self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        self.pause().await;

        self.testbed.kill(&[SERVICE_NODE], "the view service: the others keep their view")?;
        self.pause().await;
        self.testbed.restart(&[SERVICE_NODE]).await?;
        self.pause().await;

        let HealthyView { primary, backup, .. } =
            self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        let role = "primary and backup: only their logs remain";
        self.testbed.cause_outage(&[primary, backup], role, self.pause).await?;
        self.record_view(cluster::wait_for_healthy_view(store, None).await?);
        Ok(())
    }

    async fn run_shard_faults(&mut self, store: &shardkv::Connections) -> Result<(), CliError> {
        let map = cluster::shard_map(store).await?;
        // One of the keys that all clients of the workload share.
        let shard = map.shard_of(b"shared/00");
        let to = if map.owner(shard) == Gid(1) { Gid(2) } else { Gid(1) };
        let moved = format!("{shard}, which all clients use, moved to {to}");
        self.reconfigure(store, Change::Move(shard, to), &moved).await?;
        self.testbed.moves += 1;

        if let Some(bank) = &self.testbed.bank {
            let elapsed_ms = bank.abandon_transfer().await?.as_millis();
            self.testbed.recorder.log(&format!(
                "a coordinator crashed between prepare and commit; its keys were unlocked after \
                 {elapsed_ms} ms"
            ));
            self.pause().await;
        }

        // This node stays down while shards move.
        let killed = self.testbed.kill_leader(Gid(1)).await?;
        self.pause().await;
        let join = cluster::join_change(store, &self.testbed.nodes, GROUPS..=GROUPS).await?;
        self.reconfigure(store, join, &format!("group {GROUPS} joined")).await?;
        self.reconfigure(
            store,
            Change::Leave { gids: [Gid(3)].into(), allow_empty: false },
            "group 3 left",
        )
        .await?;
        let retired: Vec<_> = self.testbed.nodes.members(Gid(3)).0.into_keys().collect();
        self.testbed.kill(&retired, "all of group 3, permanently")?;
        self.testbed.restart(&[killed]).await?;
        self.isolate_leader(Gid(2), "the leader of group 2").await
    }

    async fn restart_leader(&mut self) -> Result<(), CliError> {
        let killed = self.testbed.kill_leader(Gid::NONE).await?;
        self.pause().await;
        self.testbed.restart(&[killed]).await?;
        self.pause().await;
        Ok(())
    }

    async fn isolate_leader(&self, gid: Gid, role: &str) -> Result<(), CliError> {
        let old = self.testbed.wait_for_leader(gid, None).await?;
        self.partition(Partition::Isolate(old), &format!("node {}, {role}", old.0));
        let new = self.testbed.wait_for_leader(gid, Some(old)).await?;
        self.testbed.recorder.mark(MarkKind::Leader, format!("node {} took over", new.0));
        self.heal().await;
        Ok(())
    }

    async fn reconfigure(
        &self,
        store: &shardkv::Connections,
        change: Change,
        event: &str,
    ) -> Result<(), CliError> {
        let started = Instant::now();
        let counts = cluster::describe_shard_counts(&cluster::reconfigure(store, change).await?);
        let text = format!("{event} in {} ms; {counts}", started.elapsed().as_millis());
        self.testbed.recorder.mark(MarkKind::Note, text);
        self.pause().await;
        Ok(())
    }

    fn record_view(&self, view: HealthyView) -> HealthyView {
        self.testbed.recorder.mark(MarkKind::Leader, view.to_string());
        view
    }

    fn partition(&self, partition: Partition, description: &str) {
        self.testbed.nodes.partition(partition);
        self.testbed.recorder.mark(MarkKind::Cut, format!("cut off {description}"));
    }

    /// Ends the partition after a pause.
    async fn heal(&self) {
        self.pause().await;
        self.testbed.nodes.partition(Partition::None);
        self.testbed.recorder.end_mark("cut off");
        self.testbed.recorder.log("healed the partition");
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
  synod demo --history run.jsonl       then: synod check history run.jsonl";
