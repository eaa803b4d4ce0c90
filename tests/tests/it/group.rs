//! A group of Multi-Paxos replicas with any state machine: recovery, snapshots and invariants.

mod disks;
mod watch;

use std::time::Duration;

use paxos::{
    Paxos, Slot,
    invariants::{Judge, witness_reply, witness_request},
};
use paxosrsm::{
    Agreement, Replica, Restored, StateMachine,
    message::{Output, Reply, Request},
};
use protocol::{NodeId, Word};
use sim::{Checked, Io, View, world::Record};

use crate::{
    hosts::{Hosts, Timers},
    rare::Rare,
};
use disks::{Disks, Finished};
use watch::Watch;

/// The ticket of `Request::Saved` is this plus what the snapshot covers.
const SAVED: u64 = 1 << 40;

type Node<M> = Replica<Paxos, M>;

/// The settings of a replica group.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Replicas.
    pub replicas: u16,
    /// Another election timeout than the default; short ones make for many leaders.
    pub timeout: Option<Duration>,
    /// A replica takes a snapshot after so many bytes.
    pub snapshot_bytes: u64,
    /// Slots kept behind a snapshot.
    pub trailing: u64,
    /// Batches in flight.
    pub window: usize,
    /// Commands in one batch.
    pub batch_commands: usize,
    /// Commands that may wait at a leader.
    pub queue_commands: usize,
    /// Bytes in one page of a promise or of fetched values.
    pub page_bytes: usize,
    /// Bytes of a snapshot read at a time.
    pub piece_bytes: usize,
    /// The longest time a snapshot takes to be written.
    pub write_time: Duration,
    /// Snapshots that cannot be written, per mille.
    pub write_failures: u64,
}

impl Settings {
    /// The defaults of every layer.
    pub fn plain(replicas: u16) -> Self {
        Self {
            replicas,
            timeout: None,
            snapshot_bytes: 64 << 20,
            trailing: 1024,
            window: 4,
            batch_commands: 1024,
            queue_commands: 16_384,
            page_bytes: 1 << 20,
            piece_bytes: paxosrsm::message::CHUNK,
            write_time: Duration::from_millis(1),
            write_failures: 0,
        }
    }

    /// The configuration of one node's Paxos.
    pub fn paxos(&self, me: NodeId, members: Vec<NodeId>) -> paxos::Config {
        let mut config = paxos::Config::new(me, members);
        if let Some(timeout) = self.timeout {
            config.election_timeout = timeout;
            config.heartbeat = timeout / 7;
            config.probe_timeout = timeout / 4;
        }
        config.trailing = self.trailing;
        config.window = self.window;
        config.batch_commands = self.batch_commands;
        config.queue_commands = self.queue_commands;
        config.page_bytes = self.page_bytes;
        config
    }

    /// The configuration of one replica.
    pub fn replica(&self, me: NodeId) -> paxosrsm::Config {
        let mut config = paxosrsm::Config::new(me);
        config.snapshot_bytes = self.snapshot_bytes;
        config
    }
}

#[derive(Debug)]
pub struct ReplicaGroup {
    settings: Settings,
    members: Vec<NodeId>,
    pub judge: Judge,
    pub disks: Disks,
    pub watch: Watch,
    timers: Timers<Finished>,
}

impl ReplicaGroup {
    pub fn new(settings: &Settings, members: Vec<NodeId>) -> Self {
        Self {
            settings: settings.clone(),
            judge: Judge::new(members.len()),
            disks: Disks::default(),
            watch: Watch::default(),
            timers: Timers::new(members[0].0.into()),
            members,
        }
    }

    /// Recovers a replica from its log and its newest snapshot, or from `empty` if it has none.
    pub fn recover<M: StateMachine>(
        &self,
        node: NodeId,
        seed: u64,
        records: Vec<Record<Node<M>>>,
        empty: M,
    ) -> Node<M> {
        let restored = match self.disks.newest(node) {
            Some((_, image)) => Restored::open(image).expect("a durable snapshot can be opened"),
            None => Restored::fresh(empty),
        };
        let applied = Slot(restored.applied.0);
        let paxos =
            Paxos::recover(self.settings.paxos(node, self.members.clone()), seed, applied, records)
                .expect("the configuration is sound");
        assert!(
            paxos.ledger().floor() <= applied,
            "S12 order: {node} comes back with a floor of {}, but its snapshot covers {applied}",
            paxos.ledger().floor()
        );
        Replica::new(self.settings.replica(node), paxos, restored)
    }

    pub fn on_start<M: StateMachine>(&mut self, node: NodeId, core: &Node<M>) {
        self.judge.crashed(node);
        self.watch.born(node, core.applied());
    }

    pub fn on_output<M: StateMachine>(
        &mut self,
        node: NodeId,
        output: Output,
        hosts: &Hosts,
        rare: &mut Rare,
        io: &mut Io<Node<M>>,
    ) {
        let whose = (node, hosts.lives[&node]);
        let (after, finished) = match output {
            Output::Save { upto, image } => {
                self.watch.on_save(node);
                self.disks.save(whose, upto, image.write().into(), &self.settings, io)
            }
            Output::Load { ticket, chunk } => {
                self.disks.load(whose, ticket, chunk, &self.settings, io)
            }
            Output::Applied { index, chain } => return self.watch.applied(node, index, chain),
            Output::Installed(upto) => {
                rare.saw("snapshot installed from a peer");
                return self.watch.installed(node, upto);
            }
            Output::Notice(_) => return,
        };
        self.timers.set(io, after, finished);
    }

    /// Completes a disk operation unless its node has crashed since. Ignores other timers.
    pub fn on_timer<M: StateMachine>(
        &mut self,
        token: u64,
        hosts: &Hosts,
        rare: &mut Rare,
        io: &mut Io<Node<M>>,
    ) {
        let Some(finished) = self.timers.set.remove(&token) else { return };
        let (node, life) = finished.whose();
        if hosts.lives[&node] != life || hosts.down.contains(&node) {
            return;
        }
        match hosts.paused(node, io.now) {
            // If the node crashed during its pause, the world would deliver this after the restart.
            Some(pause) => self.timers.set(io, pause, finished),
            None => {
                let request = self.disks.finish(finished, rare);
                let ticket =
                    if let Request::Saved { upto, .. } = request { SAVED + upto.0 } else { 0 };
                io.request(Duration::ZERO, node, ticket, request);
            }
        }
    }

    /// Checks that a message reveals nothing that is not durable at its sender.
    pub fn witness<M: StateMachine>(
        &mut self,
        node: NodeId,
        word: &Word<Node<M>>,
        durable: &[Record<Node<M>>],
        hosts: &Hosts,
        rare: &mut Rare,
    ) -> Checked {
        match word {
            Word::Send { to, request, .. } => match request {
                Request::Engine(request) => {
                    if let paxos::Request::Prepare(prepare) = request {
                        self.judge.prepares(node, hosts.lives[&node], prepare.ballot)?;
                    }
                    witness_request(node, request, durable)
                }
                Request::Ask(_) => {
                    rare.saw("forwarded to the leader");
                    Ok(())
                }
                Request::Chunk(chunk) => {
                    self.watch.pulls((node, *to), *chunk, rare);
                    Ok(())
                }
                _ => Ok(()),
            },
            Word::Answer { ticket, reply } if (SAVED..2 * SAVED).contains(ticket) => {
                self.watch
                    .on_saved(node, matches!(reply, Reply::Engine(_)).then(|| ticket - SAVED));
                Ok(())
            }
            Word::Answer { reply: Reply::Engine(reply), .. } => {
                if matches!(reply, paxos::Reply::Fetched(page) if !page.chosen.is_empty()) {
                    rare.saw("caught up by entries");
                }
                witness_reply(node, reply, durable)
            }
            _ => Ok(()),
        }
    }

    /// Checks the invariants after an event at `node`. Returns the leader that it has just replaced.
    pub fn check<M: StateMachine>(
        &mut self,
        node: NodeId,
        view: &View<'_, Node<M>>,
        rare: &mut Rare,
    ) -> Result<Option<NodeId>, String> {
        let Some(core) = view.core(node) else { return Ok(None) };
        self.judge.look(node, core.agreement(), view.durable(node))?;
        let replaced = self.watch.look(node, core, &self.disks, &self.judge, rare)?;
        self.watch.assert_short_log(node, &self.settings, &self.disks);
        Ok(replaced)
    }

    /// The leader with the highest ballot among the replicas that are up.
    pub fn leader<M: StateMachine>(&self, view: &View<'_, Node<M>>) -> Option<NodeId> {
        let leaders = view
            .cores()
            .filter(|(node, core)| self.members.contains(node) && core.agreement().leads());
        leaders.max_by_key(|(_, core)| core.agreement().role().ballot()).map(|(node, _)| node)
    }

    /// Checks that all replicas follow one leader, have its state, and have nothing queued.
    pub fn at_rest<M: StateMachine>(&self, view: &View<'_, Node<M>>) -> Checked {
        let id = self.leader(view);
        let leader = id.and_then(|id| view.core(id)).ok_or("a group has no leader")?;
        let state = |core: &Node<M>| (core.chain(), core.machine().freeze().write());
        for node in &self.members {
            let core = view.core(*node).ok_or("a replica is down")?;
            let status = core.agreement().status();
            if status.undecided + status.queued > 0 {
                return Err(format!("{node} has commands under way"));
            }
            if Agreement::leader(core.agreement()) != id || core.applied() != leader.applied() {
                return Err(format!("{node} has not caught up with the leader"));
            }
            assert!(
                state(core) == state(leader),
                "S16 apply determinism: {node} has another state"
            );
        }
        Ok(())
    }
}
