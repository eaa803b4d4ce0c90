//! Random commands, timers and restarts, compared with the reference model after every command.

use std::{collections::BTreeSet, fmt::Debug, time::Duration};

use lockmgr::{
    Acquire, CancelReason, Command, DEADLOCK_SEARCH_DELAY, Discipline, LockEvent, LockMode,
    LockRequestId, LockSpec, LockStateMachine, Locker, LockerOptions, Name, Release, Reply, SeqNum,
    StartTimestamp, Timers, Token, WaitEdge, WaitPolicy,
    internals::{Applied, LockServiceReply, LogEntry, POLICIES, Query},
};
use paxosrsm::StateMachine;
use protocol::Rng;
use simulator::{assert_choice, event};

use crate::describe::{self, list};
use crate::reference_model::{Model, Phase, grants};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const LOCKERS: u64 = 7;

#[test]
fn table_matches_reference_model() {
    let refusals = simulator::seeds(60, |seed| Run::execute(seed, 600).refusals);
    let refusals: BTreeSet<_> = refusals.into_iter().flatten().collect();
    // The runs must reach 12 of the 14 refusals. `limits.rs` covers `Invalid` and `TableFull`.
    assert_choice(
        simulator::has_few_seeds() || refusals.len() == 12,
        "the random runs reach 12 refusals",
    );
}

#[test]
fn state_machine_passes_conformance_suite() {
    simulator::seeds(3, |seed| {
        paxosrsm::conformance::state_machine(
            LockStateMachine::default,
            &simulator::untraced(|| Run::execute(seed, 60)).log,
            &[Query::View],
        );
    });
}

#[test]
fn corrupt_snapshot_never_panics() {
    simulator::seeds(6, |seed| {
        let mut run = simulator::untraced(|| Run::execute(seed, 100));
        let snapshot = run.machine.snapshot().into_bytes();
        let entries: Vec<_> = (0..30).map(|_| LogEntry::Client(run.random_command())).collect();
        for offset in 0..snapshot.len() {
            let mut corrupt = snapshot.clone();
            corrupt[offset] ^= run.rng.pick(&[1, 2, 3]);
            let Some(mut machine) =
                paxosrsm::state_machine::restore::<LockStateMachine>(&corrupt.into())
            else {
                continue;
            };
            for entry in &entries {
                machine.apply(entry.clone());
            }
            machine.query(Query::View);
        }
    });
}

/// One random run: the real state machine and timers, side by side with the model.
struct Run {
    rng: Rng,
    machine: LockStateMachine,
    timers: Timers,
    model: Model,
    log: Vec<LogEntry>,
    /// Commands that may arrive late or again.
    in_flight: Vec<Command>,
    /// The source of sequence numbers and transaction numbers.
    counter: u64,
    refusals: BTreeSet<String>,
}

impl Run {
    fn execute(seed: u64, steps: usize) -> Self {
        let policy = POLICIES[seed as usize % POLICIES.len()];
        let mut run = Self {
            rng: Rng::new(seed),
            machine: LockStateMachine::default(),
            timers: Timers::default(),
            model: Model::default(),
            log: vec![LogEntry::NewEpoch(policy)],
            in_flight: Vec::new(),
            counter: 0,
            refusals: BTreeSet::new(),
        };
        event!("the policy is {policy}");
        run.model.policy = policy;
        run.machine.apply(LogEntry::NewEpoch(policy));

        for _ in 0..steps {
            match run.rng.below(100) {
                0..12 => run.advance(),
                12..18 => run.renew(),
                18..20 => run.restart(),
                _ => {
                    let command = run.random_command();
                    run.apply(command);
                }
            }
        }
        run
    }

    fn apply(&mut self, command: Command) {
        if !matches!(command, Command::Open { .. } | Command::Register { .. }) {
            self.in_flight.push(command.clone());
        }
        self.log.push(LogEntry::Client(command.clone()));

        event!("{}", describe::command(&command));
        let actual = self.machine.apply(LogEntry::Client(command.clone())).applied.remove(0);
        describe::trace_result(&actual.reply, &actual.events);
        let show = |name| format!("{name}: {}", describe::lock(self.machine.state(), name));
        event!("  [{}]", NAMES.map(show).join("; "));

        let (reply, events) = self.model.apply(&actual);
        self.compare_results(&actual, &reply, &events);
        self.timers.on_applied(self.machine.state(), self.model.now, &command, &reply, &events);

        let queued_refusals = events.into_iter().filter_map(|event| match event {
            LockEvent::Refused(_, refusal) => Some(Reply::Refused(refusal)),
            _ => None,
        });
        for reply in queued_refusals.chain([reply]) {
            if let Reply::Refused(refusal) = reply {
                self.refusals.insert(describe::variant_name(&refusal));
            }
        }
        self.compare_state();
    }

    /// Names the rule that the table has broken, if its results are not those of the model.
    fn compare_results(&self, actual: &Applied, reply: &Reply, events: &[LockEvent]) {
        if actual.reply == *reply && sorted(&actual.events) == sorted(events) {
            return;
        }

        for lock in self.machine.state().view().locks {
            if lock.holders.len() > 1 {
                let is_shared = lock.holders.iter().all(|holder| holder.mode == LockMode::S);
                assert!(is_shared, "mutual exclusion: the holders of `{}` conflict", lock.name);
            }
        }

        let in_words = |reply: &Reply, events: &[LockEvent]| {
            list([describe::reply(reply)].into_iter().chain(events.iter().map(describe::event)))
        };
        let found = in_words(&actual.reply, &actual.events);
        let expected = in_words(reply, events);

        let new_holders = |reply: &Reply, events: &[LockEvent]| -> BTreeSet<Locker> {
            grants(&actual.command, reply, events).iter().map(|granted| granted.locker).collect()
        };
        let granted = new_holders(&actual.reply, &actual.events);
        let unblocked = new_holders(reply, events);

        let differs_in =
            |refusal| found.matches(refusal).count() != expected.matches(refusal).count();
        let rule = match actual.command {
            Command::BreakDeadlocks(_) => "deadlock detection",
            _ if differs_in("Wounded") || differs_in("Died") => "deadlock prevention",
            _ if granted != unblocked => "grant order",
            _ => "lock outcomes",
        };
        panic!(
            "{rule}: the last command has a wrong result\n   found: {found}\nexpected: {expected}"
        );
    }

    fn compare_state(&self) {
        let state = self.machine.state();
        let model = &self.model;
        let mut entries = 0;
        for name in NAMES.map(Name::from) {
            let holders = model.holders(&name);
            let queue = model.queue(&name);
            assert!(holders.len() < 2 || holders.iter().all(|(_, mode)| *mode == LockMode::S));
            let count = holders.len() + queue.len();
            entries += count;
            let actual = state.inspect(&name).map(|lock| {
                let holders =
                    lock.holders.iter().map(|holder| (holder.locker, holder.mode)).collect();
                (holders, lock.queue.iter().map(|waiter| (waiter.locker, waiter.mode)).collect())
            });
            let expected = (count > 0).then_some((holders, queue));
            simulator::assert_same!(
                actual,
                expected,
                "lock outcomes: the holders and queue of `{name}` are wrong"
            );
        }

        let counted = state.entry_count();
        assert!(
            counted == entries,
            "lock outcomes: the index counts {counted} of {entries} entries"
        );

        for (&locker, modeled) in &model.lockers {
            if modeled.phase == Phase::Expired {
                continue;
            }
            assert!(
                state.held_by(locker).eq(modeled.held.values().cloned()),
                "lock outcomes: {locker} does not hold exactly what it was granted"
            );
            let outcome = self.machine.query(Query::Outcome(modeled.request_id));
            assert!(
                outcome == LockServiceReply::Outcome(modeled.reply.clone()),
                "lock outcomes: the stored reply of {locker} must be: {}",
                describe::reply(&modeled.reply)
            );

            let found = state.edges_of(modeled.request_id);
            let edges = model.edges(locker);
            for edge in &found {
                assert!(edges.contains(edge), "grant order: the table wrongly says that {edge}");
            }
            for edge in &edges {
                // A holder that waits for an upgrade need not be listed a second time.
                let is_same = |other: &WaitEdge| {
                    other == edge
                        || (other.is_holder
                            && other.name == edge.name
                            && other.blocker == edge.blocker)
                };
                assert!(found.iter().any(is_same), "grant order: the table overlooks that {edge}");
                assert!(model.is_allowed(edge), "deadlock prevention: {edge}");
            }
            assert_choice(
                found == edges,
                "blockers are the holders by id, then the queue in order",
            );
        }
    }

    /// Advances the clock. Asserts that exactly the due timers fire and that searches leave no
    /// deadlock.
    fn advance(&mut self) {
        let elapsed = Duration::from_millis(self.rng.pick(&[0, 1, 5, 20, 25, 60, 200]));
        self.model.now = self.model.now.plus(elapsed);
        event!("the clock advances to {}", self.model.now);
        let fired = self.timers.fire(self.machine.state(), self.model.now);
        let mut timeouts = fired.clone();
        timeouts.retain(|command| !matches!(command, Command::BreakDeadlocks(_)));
        if let Some(Command::Expire(lockers)) = timeouts.first_mut() {
            lockers.sort();
        }
        let due = self.expected_timeouts();
        assert!(sorted(&timeouts) == sorted(&due), "lock timers: {timeouts:?} fire, not {due:?}");
        assert!(
            !fired.iter().skip(1).any(|command| matches!(command, Command::Expire(_))),
            "lock timers: `Expire` must come first"
        );
        for command in fired {
            self.apply(command);
        }
        assert!(
            self.timers.deadline().is_none_or(|due| due > self.model.now),
            "lock timers: a deadline remains in the past"
        );

        let lockers = self.model.lockers.iter();
        let searched = lockers.filter(|(_, modeled)| {
            modeled.requested_at.plus(DEADLOCK_SEARCH_DELAY) <= self.model.now
        });
        let mut edges: Vec<_> =
            searched.flat_map(|(locker, _)| self.model.edges(*locker)).collect();
        // Repeatedly remove the edges to lockers that do not wait. Edges remain only if there is a
        // cycle.
        for _ in 0..LOCKERS {
            let waiters: Vec<_> = edges.iter().map(|edge| edge.waiter.locker).collect();
            edges.retain(|edge| waiters.contains(&edge.blocker));
        }
        let edges: String = edges.iter().map(|edge| format!("\n{edge}")).collect();
        assert!(edges.is_empty(), "deadlock detection: a cycle remains among these waits:{edges}");
    }

    fn expected_timeouts(&self) -> Vec<Command> {
        let now = self.model.now;
        let mut expired = Vec::new();
        let mut due = Vec::new();
        for (&locker, modeled) in &self.model.lockers {
            let is_over = |length| modeled.timer_start.plus(length) <= now;
            match modeled.phase {
                Phase::Expired if is_over(modeled.options.lock_delay) => {
                    due.push(Command::EndLockDelay(locker));
                }
                Phase::Expired | Phase::Prepared => {}
                _ if modeled.options.lease.is_some_and(is_over) => expired.push(locker),
                _ => {}
            }
            if let (Reply::Waiting, WaitPolicy::Timeout(wait)) =
                (&modeled.reply, modeled.wait_policy)
                && modeled.requested_at.plus(wait) <= now
            {
                due.push(Command::Cancel {
                    request_id: modeled.request_id,
                    reason: CancelReason::TimedOut,
                });
            }
        }

        if !expired.is_empty() {
            due.insert(0, Command::Expire(expired));
        }
        due
    }

    fn renew(&mut self) {
        let locker = self.random_locker();
        let now = self.model.now;
        event!("{locker} renews its lease");
        let is_renewed = self.timers.renew(self.machine.state(), now, locker);
        if let Ok(modeled) = self.model.live_locker(locker) {
            assert!(is_renewed, "lock timers: the lease of {locker} is not renewed");
            modeled.timer_start = now;
        }
    }

    fn restart(&mut self) {
        event!("the table restarts from a snapshot");
        let restored = paxosrsm::state_machine::restore::<LockStateMachine>(
            &self.machine.snapshot().into_bytes().into(),
        )
        .expect("a snapshot");
        simulator::assert_same!(
            restored,
            self.machine,
            "lock outcomes: the restored table differs; it derives `locks`, and has nothing in `freed`"
        );
        self.machine = restored;
        self.timers = Timers::start(self.machine.state(), self.model.now);
        for modeled in self.model.lockers.values_mut() {
            modeled.timer_start = self.model.now;
            modeled.requested_at = self.model.now;
        }
    }

    /// Picks a locker. Waiting and unknown lockers are picked less often.
    fn random_locker(&mut self) -> Locker {
        let mut lockers = vec![Locker::session(u64::MAX)];
        for (&locker, modeled) in &self.model.lockers {
            lockers.extend(vec![locker; if modeled.reply == Reply::Waiting { 2 } else { 6 }]);
        }
        self.rng.pick(&lockers)
    }

    fn random_command(&mut self) -> Command {
        self.counter += 1;
        if self.rng.below(LOCKERS) >= self.model.lockers.len() as u64 {
            return self.new_locker();
        }

        let locker = self.random_locker();
        let request_id = LockRequestId { locker, seq: SeqNum(self.counter) };
        match self.rng.below(100) {
            0..54 => self.random_acquire(request_id),
            54..70 => {
                let name = self.rng.pick(&NAMES).into();
                let held = self
                    .model
                    .lockers
                    .get(&locker)
                    .and_then(|modeled| modeled.held.get(&name)?.token);
                let token = self.rng.pick(&[None, held, held, Some(Token(1))]);
                Command::Release(Release { request_id, name, token })
            }
            70..80 if !self.in_flight.is_empty() => {
                let age = self.rng.below(self.in_flight.len().min(20) as u64) as usize;
                self.in_flight[self.in_flight.len() - 1 - age].clone()
            }
            80..88 => {
                let request_id = self
                    .model
                    .lockers
                    .get(&locker)
                    .map_or(request_id, |modeled| modeled.request_id);
                Command::Cancel { request_id, reason: CancelReason::Requested }
            }
            88..90 => {
                // A cancellation that overtakes its request.
                let overtaken = self.random_acquire(request_id);
                self.in_flight.push(overtaken);
                Command::Cancel { request_id, reason: CancelReason::Requested }
            }
            90..92 => Command::Prepare(locker),
            _ => Command::Close(locker),
        }
    }

    fn new_locker(&mut self) -> Command {
        let options = LockerOptions {
            discipline: self.rng.pick(&[Discipline::Unrestricted, Discipline::TwoPhase]),
            lease: self
                .rng
                .pick(&[None, Some(50), Some(300), Some(5_000)])
                .map(Duration::from_millis),
            lock_delay: Duration::from_millis(self.rng.pick(&[0, 0, 30])),
        };
        let locker = Locker { client: 0, nonce: 0, number: self.counter };
        let start_ts = StartTimestamp(self.rng.below(30));
        self.rng.pick(&[
            Command::Open { options, nonce: 0 },
            Command::Register { locker, start_ts, options },
        ])
    }

    fn random_acquire(&mut self, request_id: LockRequestId) -> Command {
        let mut names = NAMES.to_vec();
        let mut specs = Vec::new();
        for _ in 0..self.rng.pick(&[1, 1, 1, 1, 2, 2, 3]) {
            let name = names.remove(self.rng.below(names.len() as u64) as usize);
            specs
                .push(LockSpec::new(name, self.rng.pick(&[LockMode::S, LockMode::S, LockMode::X])));
        }
        let wait = WaitPolicy::Timeout(Duration::from_millis(self.rng.below(400)));
        let wait_policy = if self.rng.chance(150) { WaitPolicy::NoWait } else { wait };
        Command::Acquire(Acquire { request_id, specs, wait_policy })
    }
}

fn sorted(items: &[impl Debug]) -> Vec<String> {
    let mut items: Vec<_> = items.iter().map(|item| format!("{item:?}")).collect();
    items.sort();
    items
}
