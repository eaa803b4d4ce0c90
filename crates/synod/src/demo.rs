//! `synod demo`: a fixed sequence of faults under load, a verdict, and a shell on the cluster.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use clap::Parser;
use histcheck::MarkKind;
use protocol::Gid;
use shardmaster::Change;
use viewservice::SERVICE_NODE;

use crate::{
    cli::{self, Format, StoreKind},
    failure::Failure,
    processes::Processes,
    store::Connections,
    trial::{
        GROUPS, Testbed,
        cluster::{self, Pair},
        failed,
        proxy::Partition,
        supervise,
    },
};

/// The accounts of the bank in a sharded store.
const ACCOUNTS: u64 = 1_000;

/// Runs the demo. Fails if it is interrupted or a check fails.
pub async fn run(flags: &cli::Demo, format: Format) -> Result<(), Failure> {
    supervise(flags.run.dir.as_deref(), async |dir| {
        let mut testbed = Testbed::new(flags.layer, &flags.run, dir, true)?;
        let workload = testbed.start(GROUPS - 1, ACCOUNTS).await?;
        let connections = testbed.connections.clone();
        let mut demo = Demo { testbed: &mut testbed, pause: flags.pause };
        demo.pause().await;
        match &connections {
            Connections::Kv(_) => demo.replicas().await?,
            Connections::Pb(store) => demo.primary_backup(store).await?,
            Connections::Shard(store) => demo.shards(store).await?,
        }
        demo.pause().await;
        let (layer, pause) = (cli::value_name(&flags.layer), flags.pause.as_millis());
        let command = format!("demo --no-shell --layer {layer} --pause {pause}ms");
        testbed.finish(workload, &command, format).await?;
        if !flags.no_shell && std::io::stdin().is_terminal() {
            shell(&testbed.nodes, flags.layer, format).await?;
        }
        Ok(())
    })
    .await
}

/// Opens `synod shell` on the demo's cluster.
async fn shell(nodes: &Processes, layer: StoreKind, format: Format) -> Result<(), Failure> {
    let endpoints = nodes.endpoints();
    let store = match layer {
        StoreKind::Kv => format!("kv --peers {endpoints}"),
        StoreKind::Pb => format!("pb --view {}", endpoints.0[&SERVICE_NODE]),
        StoreKind::Shard => format!("shard --master {endpoints}"),
    };
    let ids = nodes.running().into_iter().zip(nodes.ids());
    let ids: Vec<_> = ids.map(|(node, id)| format!("{}={id}", node.0)).collect();
    eprintln!("\nThe nodes run until you quit. Their process ids, for kill -9: {}", ids.join(" "));
    let command = format!("synod shell --cluster {} --store {store}", nodes.cluster);
    eprintln!("$ {command}");
    let parsed = cli::Cli::try_parse_from(command.split(' ')).map_err(failed)?;
    let cli::Verb::Shell(on) = parsed.verb else { unreachable!("the command is `shell`") };
    crate::shell::run(&on.what, &on.servers, (layer, format)).await
}

/// The fault sequences, one for each kind of store.
struct Demo<'a> {
    testbed: &'a mut Testbed,
    pause: Duration,
}

impl Demo<'_> {
    async fn replicas(&mut self) -> Result<(), Failure> {
        self.restart_leader().await?;
        self.isolate_leader(Gid::NONE, "the leader").await
    }

    async fn primary_backup(&mut self, store: &pbservice::Connections) -> Result<(), Failure> {
        self.restart_leader().await?;

        // The old primary still reaches its backup and the clients, but must stop answering.
        let old = self.show_view(cluster::pair(store, None).await?).primary;
        self.cut(Partition::Between(old, SERVICE_NODE), "the primary from the view service");
        self.show_view(cluster::pair(store, Some(old)).await?);
        self.heal().await;

        let Pair { primary, backup, .. } = cluster::pair(store, None).await?;
        self.cut(Partition::Between(primary, backup), "the primary from its backup");
        let is_replaced = |new: &Pair| {
            ![primary, backup].iter().all(|old| [new.primary, new.backup].contains(old))
        };
        let poll = async || cluster::pair(store, None).await.ok().filter(is_replaced);
        let primary = self.show_view(cluster::wait("a new view", poll).await?).primary;
        self.heal().await;

        // The view service still hears the primary, so the view stays and the clients wait.
        self.cut(Partition::FromClients(primary), "the primary from the clients");
        self.heal().await;
        self.show_view(cluster::pair(store, None).await?);
        self.pause().await;

        self.testbed.kill(&[SERVICE_NODE], "the view service: the others keep their view")?;
        self.pause().await;
        self.testbed.restart(&[SERVICE_NODE]).await?;
        self.pause().await;

        let Pair { primary, backup, .. } = self.show_view(cluster::pair(store, None).await?);
        self.testbed.kill(&[primary, backup], "primary and backup: only their logs remain")?;
        self.pause().await;
        self.testbed.restart(&[primary, backup]).await?;
        self.show_view(cluster::pair(store, None).await?);
        Ok(())
    }

    async fn shards(&mut self, store: &shardkv::Connections) -> Result<(), Failure> {
        let map = cluster::shard_map(store).await?;
        let shard = map.shard_of(b"shared/00");
        let to = if map.owner(shard) == Gid(1) { Gid(2) } else { Gid(1) };
        let moved = format!("{shard}, which all clients use, moved to {to}");
        self.reconfigure(store, Change::Move(shard, to), &moved).await?;
        self.testbed.moves += 1;

        if let Some(bank) = &self.testbed.bank {
            let took = bank.abandon().await?.as_millis();
            self.testbed.recorder.say(&format!(
                "a client died between prepare and commit; its account was free after {took} ms"
            ));
            self.pause().await;
        }

        // This node stays down while shards move.
        let killed = self.testbed.kill_leader(Gid(1)).await?;
        self.pause().await;
        let join = cluster::join(&self.testbed.nodes, GROUPS..=GROUPS);
        self.reconfigure(store, join, &format!("group {GROUPS} joined")).await?;
        self.reconfigure(store, Change::Leave([Gid(3)].into()), "group 3 left").await?;
        let retired: Vec<_> = self.testbed.nodes.members(Gid(3)).0.into_keys().collect();
        self.testbed.kill(&retired, "all of group 3, permanently")?;
        self.testbed.restart(&[killed]).await?;
        self.isolate_leader(Gid(2), "the leader of group 2").await
    }

    async fn restart_leader(&mut self) -> Result<(), Failure> {
        let killed = self.testbed.kill_leader(Gid::NONE).await?;
        self.pause().await;
        self.testbed.restart(&[killed]).await?;
        self.pause().await;
        Ok(())
    }

    async fn isolate_leader(&self, gid: Gid, role: &str) -> Result<(), Failure> {
        let old = self.testbed.leader(gid, None).await?;
        self.cut(Partition::Isolate(old), &format!("node {}, {role}", old.0));
        let new = self.testbed.leader(gid, Some(old)).await?;
        self.testbed.recorder.mark(MarkKind::Leader, format!("node {} took over", new.0));
        self.heal().await;
        Ok(())
    }

    async fn reconfigure(
        &self,
        store: &shardkv::Connections,
        change: Change,
        event: &str,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        let counts = cluster::shard_counts(&cluster::change(store, change).await?);
        let text = format!("{event} in {} ms; {counts}", started.elapsed().as_millis());
        self.testbed.recorder.mark(MarkKind::Note, text);
        self.pause().await;
        Ok(())
    }

    fn show_view(&self, pair: Pair) -> Pair {
        self.testbed.recorder.mark(MarkKind::Leader, pair.to_string());
        pair
    }

    fn cut(&self, partition: Partition, parties: &str) {
        self.testbed.nodes.partition(partition);
        self.testbed.recorder.mark(MarkKind::Cut, format!("cut off {parties}"));
    }

    /// Ends the partition after a pause.
    async fn heal(&self) {
        self.pause().await;
        self.testbed.nodes.partition(Partition::None);
        self.testbed.recorder.end("cut off");
        self.testbed.recorder.say("healed the partition");
    }

    async fn pause(&self) {
        tokio::time::sleep(self.pause).await;
    }
}
