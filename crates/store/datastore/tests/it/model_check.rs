//! Adds a backup to the model of a transaction: the real driver, with pauses that time out, groups
//! that restart, and commands that arrive twice.
//!
//! A backup that succeeds must hold the transaction wholly or not at all, hold it if it had committed
//! before the backup began, and never hold one that aborts. Another client writes a key in each group,
//! one after the other: the backup must not hold the second write without the first.

use std::{collections::BTreeMap, hash::Hash, rc::Rc, time::Duration};

use datastore::{
    Command, Response, Store,
    internals::{BackupCommand, BackupDriver, BackupId, BackupReply, BackupRequest},
};
use layer_simulations::direct::{
    deliver_backup,
    txn_model::{Action, KEYS, Limits, World, group_of},
};
use paxosrsm::{
    StateMachine,
    state_machine::{encode, fingerprint},
};
use shardkv::Gid;
use simulator::{Model, b, explore};
use txn2pc::{AckAt, layer::ShardRequest};

use crate::fixture::write;

const BACKUP: BackupId = BackupId { number: 1, nonce: 0 };
const PAUSE_LIMIT: Duration = Duration::from_secs(1);
/// The keys of the other client, in the order in which it writes them.
const ORDERED_KEYS: [&str; 2] = ["0 first", "1 second"];

#[derive(Clone, Debug)]
enum BackupAction {
    Transaction(Action),
    /// The other client's next write.
    Write,
    /// This round's request to the group is answered.
    Deliver(usize),
    /// A copy of `Pause` arrives, or the leader ends the backup.
    Apply {
        group_index: usize,
        command: BackupCommand,
    },
}

#[derive(Clone)]
struct BackupWorld {
    world: World<Store>,
    /// `None` once the backup has ended.
    driver: Option<BackupDriver>,
    replies: BTreeMap<Gid, BackupReply>,
    /// A hash of each group when it last paused, which stands for its image.
    images: [u64; 2],
    /// Whether the transaction was known to be committed when the first group paused.
    was_committed: Option<bool>,
    /// The keys of a backup that has succeeded.
    backup: Option<Vec<String>>,
    writes_left: usize,
    /// How many more `Apply` actions may happen. `None` allows any number.
    interruptions_left: Option<u8>,
}

impl BackupWorld {
    fn new(ack_at: AckAt, limits: Limits, writes_left: usize) -> Self {
        let mut world = World::new(ack_at, limits);
        let mut driver = BackupDriver::new(vec![Gid(1), Gid(2)], 2, PAUSE_LIMIT, 0);
        run_round(&mut driver, &mut world).expect("inventories");
        Self {
            world,
            driver: Some(driver),
            replies: BTreeMap::new(),
            images: [0; 2],
            was_committed: None,
            backup: None,
            writes_left,
            interruptions_left: simulator::is_shallow().then_some(1),
        }
    }

    fn apply(&mut self, index: usize, request: BackupRequest) -> BackupReply {
        let group = Rc::make_mut(&mut self.world.groups[index]);
        let was_paused = group.is_paused();
        let reply = deliver_backup(group, request);
        if group.is_paused() && !was_paused {
            let mut image = Vec::new();
            encode(&*group, &mut image);
            self.images[index] = fingerprint(0, &image);
            self.was_committed.get_or_insert(self.world.committed);
        }
        reply
    }

    /// Ends a round. After the last `Resume` only the images are read, so the rest is one step.
    fn end_round(&mut self, mut driver: BackupDriver) {
        if driver.on_replies(std::mem::take(&mut self.replies)).is_err() {
            return;
        }
        if let Some((_, BackupRequest::Command(_))) = driver.requests().first() {
            return self.driver = Some(driver);
        }
        let mut keys = Vec::new();
        while !driver.requests().is_empty() {
            let Some(page) = run_round(&mut driver, &mut self.world) else { return };
            keys.extend(page);
        }
        self.backup = Some(keys);
    }

    /// Returns whether a paused group would refuse `action`, so that its client tries again.
    fn is_refused(&self, action: &Action) -> bool {
        let groups = &self.world.groups;
        let request = match action {
            Action::Deliver { sender, index } => &self.world.pending(*sender)[*index].request,
            Action::Redeliver(request) => &**request,
            Action::Expire(group) => return groups[*group].is_paused(),
            Action::Resolve(_) => return groups.iter().any(|group| group.is_paused()),
            _ => return false,
        };
        let (ShardRequest::Command(_, command), group) = (request, &groups[group_of(request)])
        else {
            return false;
        };
        group.is_paused() && Store::clone(group).apply(command.clone().into()) == Response::Paused
    }

    fn check(&self) -> Result<(), String> {
        let Some(keys) = &self.backup else { return self.world.check() };
        let has = |key: &str| keys.iter().any(|found| found == key);
        match (KEYS.map(has), ORDERED_KEYS.map(has)) {
            ([true, false] | [false, true], _) => Err("the backup holds half a transaction".into()),
            ([true, true], _) if self.world.aborted => Err("the backup holds an abort".into()),
            ([false, false], _) if self.was_committed == Some(true) => {
                Err("the backup lacks a transaction that had committed".into())
            }
            (_, [false, true]) => Err("the backup holds a write without an earlier one".into()),
            _ => self.world.check(),
        }
    }
}

/// Delivers a whole round, and returns its keys unless the backup fails.
fn run_round(driver: &mut BackupDriver, world: &mut World<Store>) -> Option<Vec<String>> {
    let replies = driver.requests().into_iter().map(|(gid, request)| {
        (gid, deliver_backup(Rc::make_mut(&mut world.groups[gid.0 as usize - 1]), request))
    });
    let entries = driver.on_replies(replies.collect()).ok()?;
    Some(entries.iter().map(|(key, _)| key.escape_ascii().to_string()).collect())
}

impl Model for BackupWorld {
    type Action = BackupAction;

    fn actions(&self) -> Vec<BackupAction> {
        let allowed = self.world.actions().into_iter().filter(|action| !self.is_refused(action));
        let mut actions: Vec<_> = allowed.map(BackupAction::Transaction).collect();
        actions.extend((self.writes_left > 0).then_some(BackupAction::Write));
        for (gid, _) in self.driver.iter().flat_map(BackupDriver::requests) {
            let index = gid.0 as usize - 1;
            actions
                .extend((!self.replies.contains_key(&gid)).then_some(BackupAction::Deliver(index)));
            if self.interruptions_left != Some(0) {
                for command in
                    [BackupCommand::Pause(BACKUP, PAUSE_LIMIT), BackupCommand::End(BACKUP)]
                {
                    actions.push(BackupAction::Apply { group_index: index, command });
                }
            }
        }
        actions
    }

    fn successor(&self, action: &BackupAction) -> Self {
        let mut next = self.clone();
        match action {
            BackupAction::Transaction(action) => next.world = self.world.successor(action),
            BackupAction::Write => {
                let index = ORDERED_KEYS.len() - self.writes_left;
                let put = write(3, kvpaxos::Command::Put(b(ORDERED_KEYS[index]), b("")));
                let response = Rc::make_mut(&mut next.world.groups[index]).apply(put);
                if response != Response::Paused {
                    next.writes_left -= 1;
                }
            }
            BackupAction::Apply { group_index, command } => {
                next.interruptions_left = self.interruptions_left.map(|left| left - 1);
                next.apply(*group_index, BackupRequest::Command(Command::Backup(command.clone())));
            }
            BackupAction::Deliver(index) => {
                let mut requests = self.driver.as_ref().expect("a driver").requests();
                let count = requests.len();
                let (gid, request) = requests.swap_remove(*index);
                let reply = next.apply(*index, request);
                next.replies.insert(gid, reply);
                if next.replies.len() == count
                    && let Some(driver) = next.driver.take()
                {
                    next.end_round(driver);
                }
            }
        }

        if next.driver.is_none() {
            for index in 0..2 {
                let end = Command::Backup(BackupCommand::End(BACKUP));
                next.apply(index, BackupRequest::Command(end));
            }
            next.images = [0; 2];
        }
        next
    }

    fn describe(&self, action: &BackupAction) -> String {
        match action {
            BackupAction::Transaction(action) => self.world.describe(action),
            other => format!("{other:?}"),
        }
    }

    fn key(&self) -> impl Hash {
        let progress = format!("{:?} {:?}", self.driver, self.replies);
        (
            self.world.key(),
            progress,
            self.images,
            self.was_committed,
            &self.backup,
            self.writes_left,
            self.interruptions_left,
        )
    }
}

/// Searches all schedules within `limits`. Some backups must hold the transaction, and some must not.
fn search(ack_at: AckAt, limits: Limits, writes: usize) {
    let mut seen = [false; 2];
    let states = explore(BackupWorld::new(ack_at, limits, writes), usize::MAX, |world| {
        if let Some(keys) = &world.backup {
            seen[usize::from(keys.iter().any(|key| key == KEYS[0]))] = true;
        }
        world.check()
    });
    println!("{ack_at:?}, {limits:?}: {states} states");
    assert_eq!(seen, [true; 2]);
}

#[test]
fn backup_is_one_moment_of_a_transaction_and_of_ordered_writes() {
    search(AckAt::Votes, Limits::default(), ORDERED_KEYS.len());
    search(AckAt::DecisionLogged, Limits::default(), 0);
}

#[test]
fn backup_is_one_moment_when_a_participant_votes_no() {
    search(AckAt::Votes, Limits { votes_no: true, ..Limits::default() }, 0);
}

#[test]
#[ignore = "runs in soak"]
fn backup_is_one_moment_during_a_restart_resolution_or_expiry() {
    search(AckAt::Votes, Limits { crashes: 1, ..Limits::default() }, 0);
    search(AckAt::Votes, Limits { resolvers: 1, ..Limits::default() }, 0);
    search(AckAt::Votes, Limits { expiry: true, ..Limits::default() }, 0);
}
