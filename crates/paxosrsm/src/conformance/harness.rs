//! The simulated group of the consensus suite: replicas with in-memory disks and a virtual clock.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{Action, CallId, Core, DurableCore, Lsn, NodeId, Time};

use super::{CommandRecorder, MemoryWorker};
use crate::{
    Codec, Config, Consensus, Replica, RequestError, Restored, Slot,
    message::{Output, Reply, Request},
};

/// The size of a snapshot chunk, small enough that a transfer takes several.
const CHUNK_BYTES: usize = 100;

/// A snapshot threshold, in bytes, that a few commands reach.
pub(super) const FREQUENT_SNAPSHOTS: u64 = 64;
/// A snapshot threshold that is never reached.
pub(super) const NO_SNAPSHOTS: u64 = u64::MAX;

type Records<C> = Vec<(Lsn, <C as Core>::Record)>;
type Recover<'a, C> = &'a dyn Fn(NodeId, u64, Slot, Records<C>) -> Result<C, String>;

pub(super) struct Harness<'a, C: Consensus> {
    recover: Recover<'a, C>,
    pub(super) ids: Vec<NodeId>,
    durable_cores: BTreeMap<NodeId, DurableCore<Replica<C, CommandRecorder>>>,
    /// The durable records of each member.
    pub(super) logs: BTreeMap<NodeId, Records<C>>,
    pub(super) snapshots: BTreeMap<NodeId, MemoryWorker>,
    now: Time,
    last_request_id: u64,
    /// The unanswered calls between members, by request id.
    calls: BTreeMap<u64, (NodeId, CallId)>,
    pub(super) replies: BTreeMap<u64, Reply<C::Reply>>,
    /// While set, no record becomes durable.
    pub(super) is_disk_stalled: bool,
    /// While set, snapshots are written but not reported as durable.
    pub(super) is_snapshot_ack_lost: bool,
    /// Calls from and to this member fail.
    pub(super) isolated: Option<NodeId>,
}

impl<'a, C: Consensus> Harness<'a, C> {
    pub(super) fn new(ids: &[NodeId], recover: Recover<'a, C>) -> Self {
        let mut harness = Self {
            recover,
            ids: ids.to_vec(),
            durable_cores: BTreeMap::new(),
            logs: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            now: Time::ZERO,
            last_request_id: 0,
            calls: BTreeMap::new(),
            replies: BTreeMap::new(),
            is_disk_stalled: false,
            is_snapshot_ack_lost: false,
            isolated: None,
        };
        harness.restart_all(NO_SNAPSHOTS);
        harness
    }

    /// Crashes a member and recovers it from its durable state, with a new snapshot threshold.
    pub(super) fn restart(&mut self, me: NodeId, snapshot_bytes: u64) -> Result<(), String> {
        let restored = match self.snapshots.entry(me).or_default().files.last_key_value() {
            Some((_, snapshot)) => Restored::from_snapshot(snapshot).expect("a durable snapshot"),
            None => Restored::initial(CommandRecorder::default()),
        };
        let records = self.logs.entry(me).or_default().clone();
        let saved = records.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        let seed = u64::from(me.0) << 32 | self.last_request_id;
        let consensus = (self.recover)(me, seed, restored.applied, records)?;
        let replica = Replica::new(Config { me, snapshot_bytes }, consensus, restored);
        let mut durable_core = DurableCore::new(me, replica, saved);
        durable_core.wake(self.now);
        self.durable_cores.insert(me, durable_core);
        self.calls.retain(|_, (caller, _)| *caller != me);
        Ok(())
    }

    pub(super) fn restart_all(&mut self, snapshot_bytes: u64) {
        for id in self.ids.clone() {
            self.restart(id, snapshot_bytes).expect("recovery from an intact disk");
        }
    }

    fn durable_core(&mut self, id: NodeId) -> &mut DurableCore<Replica<C, CommandRecorder>> {
        self.durable_cores.get_mut(&id).expect("a member")
    }

    pub(super) fn replica(&self, id: NodeId) -> &Replica<C, CommandRecorder> {
        self.durable_cores[&id].core()
    }

    pub(super) fn applied_commands(&self, id: NodeId) -> &[Bytes] {
        self.replica(id).machine().map_or(&[], |recorder| &recorder.0)
    }

    pub(super) fn newest_snapshot(&self, id: NodeId) -> Option<Slot> {
        self.snapshots[&id].files.keys().next_back().copied()
    }

    fn deliver(&mut self, from: Option<NodeId>, to: NodeId, request: Request<C::Request>) -> u64 {
        self.last_request_id += 1;
        let (request_id, now) = (self.last_request_id, self.now);
        self.durable_core(to).on_request(now, request_id, from, request);
        request_id
    }

    pub(super) fn submit(&mut self, id: NodeId, command: Bytes) -> u64 {
        self.deliver(None, id, Request::command(command))
    }

    pub(super) fn wait_for_reply(&mut self, request_id: u64) -> Reply<C::Reply> {
        self.run_until("a reply", |harness| harness.replies.contains_key(&request_id));
        self.replies[&request_id].clone()
    }

    /// Sends `request` to `members` in turn until it succeeds. Returns the number of applied
    /// commands.
    pub(super) fn retry_until_done(
        &mut self,
        members: &[NodeId],
        request: &Request<C::Request>,
    ) -> u64 {
        for id in members.iter().cycle().take(1000) {
            let request_id = self.deliver(None, *id, request.clone());
            match self.wait_for_reply(request_id) {
                Reply::Done(done) => return u64::decode(&done.bytes).expect("a command count"),
                Reply::Error(RequestError::NotLeader(_) | RequestError::Busy) => self.run_steps(50),
                other => panic!("unexpected reply without faults: {other:?}"),
            }
        }
        panic!("no leader was elected")
    }

    pub(super) fn run_steps(&mut self, steps: u32) {
        (0..steps).for_each(|_| self.step());
    }

    pub(super) fn run_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..100_000 {
            if condition(self) {
                return;
            }
            self.step();
        }
        panic!("timed out waiting for {description}")
    }

    /// Syncs the logs and performs all actions. If there are none, advances to the next deadline.
    fn step(&mut self) {
        self.now = self.now.plus(Duration::from_micros(50));
        let mut actions = Vec::new();
        for (id, durable_core) in &mut self.durable_cores {
            if durable_core.deadline().is_some_and(|deadline| deadline <= self.now) {
                durable_core.wake(self.now);
            }
            while !self.is_disk_stalled && durable_core.durable_lsn() < durable_core.saved_lsn() {
                let lsns = (durable_core.durable_lsn().0 + 1..).map(Lsn);
                self.logs.entry(*id).or_default().extend(lsns.zip(durable_core.drain_records()));
                durable_core.on_durable(self.now, durable_core.saved_lsn());
            }
            actions.extend(std::iter::from_fn(|| Some((*id, durable_core.next_action()?))));
        }
        if actions.is_empty() {
            let due = self.durable_cores.values().filter_map(DurableCore::deadline).min();
            self.now = due.map_or(self.now, |due| due.max(self.now));
        }
        actions.into_iter().for_each(|(id, action)| self.perform(id, action));
    }

    fn perform(&mut self, id: NodeId, action: Action<Replica<C, CommandRecorder>>) {
        let (now, snapshots) = (self.now, self.snapshots.entry(id).or_default());
        match action {
            Action::Send { to, call, .. } if [Some(id), Some(to)].contains(&self.isolated) => {
                self.durable_core(id).on_call_failed(now, to, call);
            }
            Action::Send { to, call, request } => {
                let request_id = self.deliver(Some(id), to, request);
                self.calls.insert(request_id, (id, call));
            }
            Action::Reply { request_id, reply } => match self.calls.remove(&request_id) {
                Some((caller, call)) => self.durable_core(caller).on_reply(now, id, call, reply),
                None => drop(self.replies.insert(request_id, reply)),
            },
            Action::TruncateLog(first_needed) => {
                self.logs.entry(id).or_default().retain(|(lsn, _)| *lsn >= first_needed)
            }
            Action::Output(Output::Job(job)) => {
                let result = snapshots.run::<CommandRecorder>(job, CHUNK_BYTES);
                if let Some(result) = result.filter(|_| !self.is_snapshot_ack_lost) {
                    self.deliver(None, id, Request::JobDone(result));
                }
            }
            Action::Output(_) => {}
        }
    }
}
