//! A world, handed to the checker: what may happen next, and what must hold.

use std::hash::Hash;

use pbservice::Duty::{Backup, Fenced, Idle};
use sim::Model;

use super::{actors::Who, dice::Mood, world::World};

/// No limit.
pub(crate) const ALWAYS: u8 = u8::MAX;

/// How often each thing that need not happen may still happen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    /// A request is asked for so many times.
    pub(crate) asks: u8,
    /// A ping interval passes somewhere.
    pub(crate) passes: u8,
    /// The view service hears some of the servers only, and takes the others for dead.
    pub(crate) silences: u8,
    /// So many at a time.
    pub(crate) silent: u8,
    /// Something arrives and is going to arrive again.
    pub(crate) repeats: u8,
    /// A forward is given up.
    pub(crate) failures: u8,
    /// A primary finds that its backup takes too long.
    pub(crate) impatience: u8,
    /// A server ends, and another life of it begins with nothing.
    pub(crate) restarts: u8,
    /// Another life of a server begins while the first goes on.
    pub(crate) twins: u8,
    /// The view service ends and begins again.
    pub(crate) service_restarts: u8,
    /// The primary of the view is cut off from everybody, for good.
    pub(crate) cuts: u8,
}

fn spend(left: &mut u8) -> bool {
    match *left {
        0 => return false,
        ALWAYS => {}
        _ => *left -= 1,
    }
    true
}

/// What happens next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// A client's request arrives at this process.
    Ask(usize, usize),
    /// The one that the client had before arrives there, late.
    AskLate(usize, usize),
    /// This flight arrives, at this process if it matters.
    Deliver(usize, usize),
    /// It does, and stays on its way.
    Repeat(usize, usize),
    Fail(usize),
    Pause(usize),
    Pass(usize),
    Impatience(usize),
    /// The view service hears only these processes, a bit for each.
    HearOnly(u8),
    Restart(usize),
    Twin(usize),
    RestartService,
    Cut,
}

/// A world, and the last view that the search follows.
#[derive(Clone)]
pub(crate) struct Search {
    pub(crate) world: World,
    last_view: u64,
}

/// What should be possible, and when it has come about.
pub(crate) type Goal = (&'static str, fn(&World) -> bool);

/// Nothing goes wrong; and if it may, one server at a time falls silent.
pub(crate) const NEVER: Budget = Budget {
    asks: 0,
    passes: 0,
    silences: 0,
    silent: 1,
    repeats: 0,
    failures: 0,
    impatience: 0,
    restarts: 0,
    twins: 0,
    service_restarts: 0,
    cuts: 0,
};

impl Model for Search {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let (world, mut actions) = (&self.world, Vec::new());
        // Nobody is left who could be told anything wrong.
        if world.is_done() || world.view().number.0 > self.last_view {
            return actions;
        }
        let up = |at: &usize| world.processes[*at].up;
        let all: Vec<usize> = (0..world.processes.len()).filter(up).collect();
        let node = |at: usize| world.processes[at].node;
        let left = &world.left;
        for (at, flight) in world.flights.iter().enumerate() {
            let places: Vec<usize> = match flight.to {
                Who::Server(to) => all.iter().copied().filter(|it| node(*it) == to).collect(),
                _ => vec![0],
            };
            for place in places {
                actions.push(Action::Deliver(at, place));
                if left.repeats > 0 {
                    actions.push(Action::Repeat(at, place));
                }
            }
        }
        for (at, client) in world.clients.iter().enumerate() {
            // Who does not lead refuses, and nothing comes of that.
            let leads = |at: &usize| {
                let leads = !matches!(world.processes[*at].core().duty(), Idle | Backup | Fenced);
                leads && world.cut != Some(node(*at))
            };
            for process in all.iter().copied().filter(leads) {
                if !client.is_done() && client.asked < left.asks {
                    actions.push(Action::Ask(at, process));
                }
                if client.at > 0 && left.repeats > 0 {
                    actions.push(Action::AskLate(at, process));
                }
            }
        }
        if left.silences > 0 {
            let named = |at: &&usize| {
                let named = world.processes[**at].core().member().is_some();
                named && world.cut != Some(node(**at))
            };
            let named = all.iter().filter(named).fold(0u8, |bits, at| bits | 1 << at);
            let some = (1..=named).filter(|these| these & named == *these).filter(|these| {
                let silent = all.len() - these.count_ones() as usize;
                (1..=usize::from(left.silent)).contains(&silent)
            });
            actions.extend(some.map(Action::HearOnly));
        }
        for at in all {
            let process = &world.processes[at];
            let mut may = |allowed: bool, action| allowed.then(|| actions.push(action));
            may(left.failures > 0 && process.is_forwarding(), Action::Fail(at));
            may(process.is_pausing(), Action::Pause(at));
            may(left.passes > 0, Action::Pass(at));
            may(left.impatience > 0 && process.is_forwarding(), Action::Impatience(at));
            may(left.restarts > 0, Action::Restart(at));
            may(left.twins > 0, Action::Twin(at));
        }
        let mut may = |allowed: bool, action| allowed.then(|| actions.push(action));
        may(left.service_restarts > 0, Action::RestartService);
        may(left.cuts > 0, Action::Cut);
        actions
    }

    fn after(&self, &action: &Action) -> Self {
        let mut world = self.world.clone();
        let left = &mut world.left;
        let allowed = match action {
            Action::Repeat(..) | Action::AskLate(..) => spend(&mut left.repeats),
            Action::Fail(_) => spend(&mut left.failures),
            Action::Pass(_) => spend(&mut left.passes),
            Action::Impatience(_) => spend(&mut left.impatience),
            Action::HearOnly(_) => spend(&mut left.silences),
            Action::Restart(_) => spend(&mut left.restarts),
            Action::Twin(_) => spend(&mut left.twins),
            Action::RestartService => spend(&mut left.service_restarts),
            Action::Cut => spend(&mut left.cuts),
            Action::Ask(..) | Action::Deliver(..) | Action::Pause(_) => true,
        };
        assert!(allowed, "{action:?} was offered");
        match action {
            Action::Ask(client, process) => {
                let number = world.clients[client].at;
                world.ask(client, number, process);
            }
            Action::AskLate(client, process) => {
                let number = world.clients[client].at - 1;
                world.ask(client, number, process);
            }
            Action::Deliver(flight, process) => {
                let flight = world.flights.remove(flight);
                world.deliver(&flight, process);
            }
            Action::Repeat(flight, process) => {
                let flight = world.flights[flight].clone();
                world.deliver(&flight, process);
            }
            Action::Fail(process) => world.fail(process),
            Action::Pause(process) => world.pass_pause(process),
            Action::Pass(process) => world.pass_interval(process),
            Action::Impatience(process) => world.lose_patience(process),
            Action::HearOnly(these) => {
                let bits = 0..world.processes.len();
                let these: Vec<usize> = bits.filter(|at| these & 1 << at != 0).collect();
                world.hear_only(&these);
            }
            Action::Restart(process) => {
                world.kill(process);
                world.start_again(world.processes[process].node);
            }
            Action::Twin(process) => world.start_again(world.processes[process].node),
            Action::RestartService => world.restart_service(),
            Action::Cut => world.cut = world.primary(),
        }
        world.tidy();
        Self { world, last_view: self.last_view }
    }

    fn key(&self) -> impl Hash {
        self.world.digest
    }
}

impl Search {
    /// Follows at most `changes` view changes from `world`.
    pub(crate) fn new(world: World, changes: u64) -> Self {
        Self { last_view: world.view().number.0.saturating_add(changes), world }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let broken = match &self.world {
            world if !world.history.is_linearizable() => "the history is not linearizable",
            world if world.forgotten => "a client's session was lost",
            world if world.hollow => "a server without the state became primary",
            _ => return Ok(()),
        };
        Err(format!("{broken}: {}", self.world.state_of_things()))
    }

    /// Checks every state within `depth` steps. Each goal must hold in one of them.
    pub(crate) fn exhaust(self, depth: usize, goals: &[Goal]) {
        let mut missing = goals.to_vec();
        let searched = sim::explore(self, depth, |state| {
            missing.retain(|(_, is_reached)| !is_reached(&state.world));
            state.check()
        });
        println!("{} states", searched.expect("every invariant holds"));
        assert!(missing.is_empty(), "never reached: {missing:?}");
    }

    /// Takes up to `steps` random steps, and checks each state.
    pub(crate) fn walk(mut self, seed: u64, steps: usize) -> Self {
        let mut mood = Mood::new(seed);
        for _ in 0..steps {
            let actions = self.actions();
            let Some(action) = actions.get(mood.choose(&self.world, &actions)) else { break };
            self = self.after(action);
            self.check().expect("every invariant holds");
        }
        self
    }
}
