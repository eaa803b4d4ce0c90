//! Tests of `Node` and `RawNode`, through their public interface.

mod catch_up;
mod follower_reads;
mod identity;
mod large_state;
mod leadership;
mod lost_state;
mod majority;
mod membership;
mod messages;
mod operator_log;
mod requests;
mod snapshots;
mod tie_breaker;
mod turns;
mod unreachable;

use std::{mem, time::Duration};

use paxos::{
    Applied, Bytes, Config, Error, Event, GroupIdentity, MemoryStorage, Message, NodeId,
    RequestError, Storage, Time,
    raw_node::{DiskJob, RawNode, Work},
};

/// Three nodes in virtual time. Messages and writes take no time, unless a test holds them back.
struct Group {
    members: Vec<Member>,
    now: Time,
    configure: fn(&mut Config),
    starts: u64,
    /// Selects the messages that go to `held` instead of their recipient.
    hold: Box<dyn Fn(&Message) -> bool>,
    held: Vec<Message>,
    delivered: Vec<Message>,
}

struct Member {
    node: RawNode<u32>,
    storage: MemoryStorage,
    /// All events since the last start, except `Send`.
    events: Vec<Event<u32>>,
    error: Option<Error>,
    job: Option<DiskJob>,
    is_disk_stalled: bool,
    writes: usize,
}

/// The content of an [`Event::Committed`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct Committed {
    index: u64,
    command: Bytes,
    client: Option<u32>,
}

fn id(member: usize) -> NodeId {
    NodeId(member as u16 + 1)
}

/// The first three members found the group, and later ones join it.
fn config(member: usize) -> Config {
    if member < 3 { Config::new(id(member), (0..3).map(id)) } else { Config::join(id(member)) }
}

impl Member {
    fn committed(&self) -> Vec<Committed> {
        let command = |event: &Event<u32>| match *event {
            Event::Committed { index, ref command, client, .. } => {
                Some(Committed { index, command: command.clone(), client })
            }
            _ => None,
        };
        self.events.iter().filter_map(command).collect()
    }

    fn commands(&self) -> Vec<Bytes> {
        self.committed().into_iter().map(|committed| committed.command).collect()
    }

    fn failed(&self) -> Vec<(u32, RequestError)> {
        let failure = |event: &Event<u32>| match *event {
            Event::Failed { client, error } => Some((client, error)),
            _ => None,
        };
        self.events.iter().filter_map(failure).collect()
    }

    fn deadline(&self) -> Time {
        match self.job {
            _ if self.error.is_some() => Time(u64::MAX),
            Some(_) if !self.is_disk_stalled => Time::ZERO,
            _ => self.node.deadline(),
        }
    }

    /// Polls the node to the end of its turn, and returns its messages.
    fn turn(&mut self, now: Time) -> Vec<Message> {
        let mut sent = Vec::new();
        let mut polls = 0..1_000_000;
        while self.error.is_none() {
            assert!(polls.next().is_some(), "progress: a turn of a node does not end");
            if !self.is_disk_stalled
                && let Some(job) = self.job.take()
            {
                self.node.disk_done(job.run(&mut self.storage).unwrap());
                self.writes += 1;
            }
            match self.node.poll(now) {
                Ok(Some(Work::Event(Event::Send(message)))) => sent.push(message),
                Ok(Some(Work::Event(event))) => self.events.push(event),
                Ok(Some(Work::Disk(job))) => {
                    assert!(self.job.replace(job).is_none(), "write order: two jobs");
                }
                Ok(None) => break,
                Err(error) => self.error = Some(error),
            }
        }

        assert!(
            self.deadline() > now,
            "progress: a node has no action, but its deadline has passed"
        );
        sent
    }
}

impl Group {
    fn new(configure: fn(&mut Config)) -> Self {
        let mut group = Self {
            members: Vec::new(),
            now: Time::ZERO,
            configure,
            starts: 0,
            hold: Box::new(|_| false),
            held: Vec::new(),
            delivered: Vec::new(),
        };
        group.members = (0..3).map(|i| group.open(i, MemoryStorage::default(), 0)).collect();
        group
    }

    /// Returns a running group with its leader and its two followers.
    #[track_caller]
    fn elect(configure: fn(&mut Config)) -> (Self, [usize; 3]) {
        let mut group = Self::new(configure);
        group.run(500);
        let leader = group.leader_of(0);
        (group, [leader, (leader + 1) % 3, (leader + 2) % 3])
    }

    /// Returns the identity of the group, or a made-up one before it is founded.
    fn identity(&self) -> GroupIdentity {
        let mut memberships =
            self.members.iter().map(|member| member.node.status().consensus.membership);
        memberships.find_map(|membership| Some(membership?.group)).unwrap_or(GroupIdentity(1))
    }

    /// Opens a node whose program has this group's commands up to `index`.
    fn open(&mut self, member: usize, mut storage: MemoryStorage, index: u64) -> Member {
        let applied = Applied { group: self.identity(), index };
        self.starts += 1;
        let mut config = Config { seed: Some(self.starts), ..config(member) };
        (self.configure)(&mut config);
        let node = RawNode::open(config, storage.load().unwrap(), applied).unwrap();
        let events = Vec::new();
        Member { node, storage, events, error: None, job: None, is_disk_stalled: false, writes: 0 }
    }

    fn restart(&mut self, member: usize, applied: u64) {
        let storage = mem::take(&mut self.members[member].storage);
        self.members[member] = self.open(member, storage, applied);
    }

    fn node(&mut self, member: usize) -> &mut RawNode<u32> {
        &mut self.members[member].node
    }

    #[track_caller]
    fn leader_of(&mut self, member: usize) -> usize {
        usize::from(self.node(member).leader().expect("the node knows no leader").0) - 1
    }

    fn isolate(&mut self, member: usize) {
        self.hold = Box::new(move |message| [message.from(), message.to()].contains(&id(member)));
    }

    fn heal(&mut self) {
        self.hold = Box::new(|_| false);
    }

    fn deliver(&mut self, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            let decoded = Message::from_bytes(&message.to_bytes()).expect("at most 2 MiB");
            self.node(usize::from(message.to().0) - 1).receive(decoded);
            self.delivered.push(message);
        }
    }

    /// Lets time pass. A node is polled only when its deadline asks for it.
    fn run(&mut self, millis: u64) {
        let end = self.now.plus(Duration::from_millis(millis));
        let mut turns = 0;
        while let Some(next) = self.members.iter_mut().min_by_key(|member| member.deadline())
            && next.deadline() <= end
        {
            turns = if next.deadline() > self.now { 0 } else { turns + 1 };
            assert!(turns < 100_000, "progress: the nodes never become idle");
            self.now = self.now.max(next.deadline());
            let (held, passed): (Vec<_>, _) = next.turn(self.now).into_iter().partition(&self.hold);
            self.held.extend(held);
            self.deliver(passed);
        }
        self.now = end;
    }

    /// Commits each command in a slot of its own, and returns the last index.
    #[track_caller]
    fn commit(&mut self, leader: usize, commands: &[&str]) -> u64 {
        for command in commands {
            self.node(leader).propose(*command, 0);
            self.run(10);
            let is_last =
                self.members[leader].commands().last().is_some_and(|last| last == command);
            assert!(is_last, "the leader has not committed {command:?}");
        }
        self.node(leader).status().applied
    }
}
