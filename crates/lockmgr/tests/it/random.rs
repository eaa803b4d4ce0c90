//! Random commands, timers and restarts, compared with the naive model after every command.

use std::{collections::BTreeSet, fmt::Debug, time::Duration};

use lockmgr::{
    Acquire, Birth, Command, Discipline, Locks, Mode, Name, News, Owner, Patience, Release, Reply,
    RequestNo, Terms, Ticket, Token, Want, Why,
    message::{Answer, Entry, Query},
    policy::{RULES, SEARCH_AFTER},
    table::Timers,
};
use paxosrsm::StateMachine;
use protocol::Rng;

use crate::model::{Model, Phase};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const OWNERS: u64 = 7;

#[test]
fn table_agrees_with_the_naive_model() {
    let refusals = sim::seeds(60, |seed| Run::new(seed, 600).refusals);
    let refusals: BTreeSet<_> = refusals.into_iter().flatten().collect();
    // `Unsound` and `Full` are tested with the limits.
    assert!(sim::is_replay() || refusals.len() == 12, "only these refusals occurred: {refusals:?}");
}

#[test]
fn table_conforms_to_the_state_machine_contract() {
    sim::seeds(3, |seed| {
        paxosrsm::suite::machine(Locks::default, &Run::new(seed, 60).log, &[Query::View]);
    });
}

#[test]
fn damaged_snapshot_never_causes_a_panic() {
    sim::seeds(6, |seed| {
        let mut run = Run::new(seed, 100);
        let image = run.locks.freeze().write();
        let entries: Vec<_> = (0..30).map(|_| Entry::Client(run.command())).collect();
        for at in 0..image.len() {
            let mut damaged = image.clone();
            damaged[at] ^= run.pick(&[1, 2, 3]);
            let Some(mut locks) = Locks::restore(&damaged.into()) else { continue };
            for entry in &entries {
                locks.apply(entry.clone());
            }
            locks.query(Query::View);
        }
    });
}

struct Run {
    rng: Rng,
    locks: Locks,
    timers: Timers,
    model: Model,
    log: Vec<Entry>,
    /// Commands that may arrive late or again.
    in_flight: Vec<Command>,
    counter: u64,
    refusals: BTreeSet<String>,
}

impl Run {
    fn new(seed: u64, steps: usize) -> Self {
        let rule = RULES[seed as usize % RULES.len()];
        let mut run = Self {
            rng: Rng::new(seed),
            locks: Locks::default(),
            timers: Timers::default(),
            model: Model::default(),
            log: vec![Entry::NewEpoch(rule)],
            in_flight: Vec::new(),
            counter: 0,
            refusals: BTreeSet::new(),
        };
        run.model.rule = rule;
        run.locks.apply(Entry::NewEpoch(rule));
        for _ in 0..steps {
            match run.rng.below(100) {
                0..12 => run.advance(),
                12..18 => run.renew(),
                18..20 => run.restart(),
                _ => {
                    let command = run.command();
                    run.apply(command);
                }
            }
        }
        run
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.rng.below(all.len() as u64) as usize].clone()
    }

    fn apply(&mut self, command: Command) {
        if !matches!(command, Command::Open(_) | Command::Enter { .. }) {
            self.in_flight.push(command.clone());
        }
        self.log.push(Entry::Client(command.clone()));
        let actual = self.locks.apply(Entry::Client(command.clone())).applied.remove(0);
        let (reply, news) = self.model.apply(&actual);
        assert_eq!(actual.reply, reply, "{command:?}");
        assert_eq!(sorted(&actual.news), sorted(&news), "{command:?}");
        self.timers.on_applied(self.locks.state(), self.model.now, &command, &reply, &news);
        let later = news.into_iter().filter_map(|one| match one {
            News::Refused(_, refusal) => Some(Reply::Refused(refusal)),
            _ => None,
        });
        for reply in later.chain([reply]) {
            if let Reply::Refused(refusal) = reply {
                self.refusals.insert(crate::scripts::variant(&refusal));
            }
        }
        self.compare_state();
    }

    fn compare_state(&self) {
        let (state, model) = (self.locks.state(), &self.model);
        let mut entries = 0;
        for name in NAMES.map(Name::from) {
            let (holders, queue) = (model.holders(&name), model.queue(&name));
            assert!(holders.len() < 2 || holders.iter().all(|(_, mode)| *mode == Mode::S));
            let count = holders.len() + queue.len();
            entries += count;
            let actual = state.look(&name).map(|lock| {
                let holders = lock.holders.iter().map(|it| (it.owner, it.mode)).collect();
                (holders, lock.queue.iter().map(|it| (it.owner, it.mode)).collect())
            });
            assert_eq!(actual, (count > 0).then_some((holders, queue)), "`{name}`");
        }
        assert_eq!(state.places(), entries);
        for (&owner, one) in model.owners.iter().filter(|(_, one)| one.phase != Phase::Expired) {
            assert!(state.held_by(owner).eq(one.held.values().cloned()), "the locks of {owner}");
            let outcome = self.locks.query(Query::Outcome(one.ticket));
            assert_eq!(outcome, Answer::Reply(one.reply.clone()));
            let edges = model.edges(owner);
            assert_eq!(state.edges_of(one.ticket), edges);
            assert!(edges.iter().all(|edge| model.is_allowed(edge)), "{edges:?}");
        }
    }

    /// Lets time pass. Exactly the timers that are due fire, and no deadlock outlives its search.
    fn advance(&mut self) {
        let passed = Duration::from_millis(self.pick(&[0, 1, 5, 20, 25, 60, 200]));
        self.model.now = self.model.now.plus(passed);
        let fired = self.timers.fire(self.locks.state(), self.model.now);
        let mut timeouts = fired.clone();
        timeouts.retain(|command| !matches!(command, Command::BreakDeadlocks(_)));
        if let Some(Command::Expire(owners)) = timeouts.first_mut() {
            owners.sort();
        }
        assert_eq!(sorted(&timeouts), sorted(&self.due()));
        assert!(!fired.iter().skip(1).any(|it| matches!(it, Command::Expire(_))), "it goes first");
        fired.into_iter().for_each(|command| self.apply(command));
        assert!(self.timers.deadline().is_none_or(|at| at > self.model.now));

        let owners = self.model.owners.iter();
        let searched = owners.filter(|(_, one)| one.asked_at.plus(SEARCH_AFTER) <= self.model.now);
        let mut edges: Vec<_> = searched.flat_map(|(owner, _)| self.model.edges(*owner)).collect();
        for _ in 0..OWNERS {
            let waiters: Vec<_> = edges.iter().map(|edge| edge.waiter.owner).collect();
            edges.retain(|edge| waiters.contains(&edge.blocker));
        }
        assert_eq!(edges, [], "a deadlock remains");
    }

    fn due(&self) -> Vec<Command> {
        let (now, mut expired, mut due) = (self.model.now, Vec::new(), Vec::new());
        for (&owner, one) in &self.model.owners {
            let is_over = |length| one.since.plus(length) <= now;
            match one.phase {
                Phase::Expired if is_over(one.terms.delay) => {
                    due.push(Command::EndLockDelay(owner))
                }
                Phase::Expired | Phase::Pinned => {}
                _ => expired.extend(one.terms.lease.is_some_and(is_over).then_some(owner)),
            }
            if let (Reply::Waiting, Patience::For(wait)) = (&one.reply, one.patience)
                && one.asked_at.plus(wait) <= now
            {
                due.push(Command::Cancel { ticket: one.ticket, why: Why::TimedOut });
            }
        }
        (!expired.is_empty()).then_some(Command::Expire(expired)).into_iter().chain(due).collect()
    }

    fn renew(&mut self) {
        let (owner, now) = (self.owner(), self.model.now);
        let is_renewed = self.timers.renew(self.locks.state(), now, owner);
        if let Ok(one) = self.model.live(owner) {
            assert!(is_renewed);
            one.since = now;
        }
    }

    fn restart(&mut self) {
        let restored = Locks::restore(&self.locks.freeze().write().into()).expect("a snapshot");
        assert!(restored == self.locks, "the snapshot restores another state");
        self.locks = restored;
        self.timers = Timers::start(self.locks.state(), self.model.now);
        for one in self.model.owners.values_mut() {
            (one.since, one.asked_at) = (self.model.now, self.model.now);
        }
    }

    /// A random owner. Waiting and unknown owners are picked less often.
    fn owner(&mut self) -> Owner {
        let mut owners = vec![Owner::session(u64::MAX)];
        for (&owner, one) in &self.model.owners {
            owners.extend(vec![owner; if one.reply == Reply::Waiting { 2 } else { 6 }]);
        }
        self.pick(&owners)
    }

    fn command(&mut self) -> Command {
        self.counter += 1;
        if self.rng.below(OWNERS) >= self.model.owners.len() as u64 {
            return self.new_owner();
        }
        let owner = self.owner();
        let ticket = Ticket { owner, request: RequestNo(self.counter) };
        match self.rng.below(100) {
            0..54 => self.acquire(ticket),
            54..70 => {
                let name = self.pick(&NAMES).into();
                let held = self.model.owners.get(&owner).and_then(|one| one.held.get(&name)?.token);
                let token = self.pick(&[None, held, held, Some(Token(1))]);
                Command::Release(Release { ticket, name, token })
            }
            70..80 if !self.in_flight.is_empty() => {
                let age = self.rng.below(self.in_flight.len().min(20) as u64) as usize;
                self.in_flight[self.in_flight.len() - 1 - age].clone()
            }
            80..88 => {
                let ticket = self.model.owners.get(&owner).map_or(ticket, |one| one.ticket);
                Command::Cancel { ticket, why: Why::Asked }
            }
            88..90 => {
                let overtaken = self.acquire(ticket);
                self.in_flight.push(overtaken);
                Command::Cancel { ticket, why: Why::Asked }
            }
            90..92 => Command::Pin(owner),
            _ => Command::Leave(owner),
        }
    }

    fn new_owner(&mut self) -> Command {
        let terms = Terms {
            discipline: self.pick(&[Discipline::Free, Discipline::TwoPhase]),
            lease: self.pick(&[None, Some(50), Some(300), Some(5_000)]).map(Duration::from_millis),
            delay: Duration::from_millis(self.pick(&[0, 0, 30])),
        };
        let (owner, birth) = (Owner { client: 0, number: self.counter }, Birth(self.rng.below(30)));
        self.pick(&[Command::Open(terms), Command::Enter { owner, birth, terms }])
    }

    fn acquire(&mut self, ticket: Ticket) -> Command {
        let (mut names, mut wants) = (NAMES.to_vec(), Vec::new());
        for _ in 0..self.pick(&[1, 1, 1, 1, 2, 2, 3]) {
            let name = names.remove(self.rng.below(names.len() as u64) as usize);
            wants.push(Want::new(name, self.pick(&[Mode::S, Mode::S, Mode::X])));
        }
        let wait = Patience::For(Duration::from_millis(self.rng.below(400)));
        let patience = if self.rng.chance(150) { Patience::Try } else { wait };
        Command::Acquire(Acquire { ticket, wants, patience })
    }
}

fn sorted(all: &[impl Debug]) -> Vec<String> {
    let mut all: Vec<_> = all.iter().map(|one| format!("{one:?}")).collect();
    all.sort();
    all
}
