//! The search. It numbers the nodes' states and events, and computes each step of a node only once,
//! so that a state of the whole system is a few integers.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    hash::Hash,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
};

use indexmap::IndexSet;
use paxos::Slot;

use super::{Bounds, CHOSEN_TWICE, Event, LOST_ROLE, NODES, Node, REPROPOSED, Role, check};

/// A set of one node's events, with a bit for each.
type Events = u128;

/// The result of an event on one node.
#[derive(Clone, Copy)]
struct Step {
    /// The number of the node's next state.
    after: usize,
    /// The messages that the node sends to each node.
    sent: [Events; 3],
}

/// What all states of a search share.
pub struct World {
    pub(super) bounds: Bounds,
    nodes: IndexSet<Node>,
    events: [IndexSet<Rc<Event>>; 3],
    /// The steps computed so far, by the node's state and the event.
    steps: Vec<Vec<Option<Step>>>,
    /// The messages of the current step.
    sent: [Events; 3],
    /// The events that are a `Promise`.
    promises: [Events; 3],
    /// The events that are an `Accepted`.
    votes: [Events; 3],
    reached: BTreeSet<&'static str>,
    /// The number of states whose successors were searched.
    expanded: usize,
}

impl World {
    /// Lets `event` happen to each of `receivers` from now on.
    pub(super) fn send(&mut self, receivers: &[usize], event: &Event) {
        for &to in receivers {
            let (number, _) = self.events[to].insert_full(Rc::new(event.clone()));
            let bit = Events::checked_shl(1, number as u32).expect("the bounds fit `Events`");
            self.sent[to] |= bit;
            match event {
                Event::Promise { .. } => self.promises[to] |= bit,
                Event::Accepted { .. } => self.votes[to] |= bit,
                _ => {}
            }
        }
    }

    /// Remembers that the search has reached `situation`, if it has.
    pub fn note(&mut self, situation: &'static str, is_reached: bool) {
        if is_reached {
            self.reached.insert(situation);
        }
    }

    /// Returns the node's next state and its messages. A panic becomes part of the state, so that
    /// `check` reports it with a trace.
    fn step(&mut self, before: usize, event: usize) -> Step {
        if let Some(Some(step)) = self.steps.get(before).and_then(|steps| steps.get(event)) {
            return *step;
        }

        let mut node = self.nodes[before].clone();
        let input = Event::clone(&self.events[node.me][event]);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| node.handle(input, self))) {
            node.history.panic = Some(simulator::panic_text(&*panic));
        }
        let (after, _) = self.nodes.insert_full(node);
        let step = Step { after, sent: mem::take(&mut self.sent) };

        self.steps.resize(self.nodes.len(), Vec::new());
        let steps = &mut self.steps[before];
        steps.resize(steps.len().max(event + 1), None);
        steps[event] = Some(step);
        step
    }
}

#[derive(Clone, Copy)]
struct State<'a> {
    world: &'a RefCell<World>,
    nodes: [usize; 3],
    /// What can happen to each node: its local events, and all messages ever sent to it.
    enabled: [Events; 3],
}

impl State<'_> {
    fn apply(&mut self, world: &mut World, node: usize, event: usize) {
        let Step { after, sent } = world.step(self.nodes[node], event);
        self.nodes[node] = after;
        for to in NODES {
            self.enabled[to] |= sent[to];
        }
    }

    /// Drops the promises to a node that will never again be a candidate.
    fn drop_promises(&mut self, world: &World, node: usize) {
        let Node { role, history, .. } = &world.nodes[self.nodes[node]];
        let is_last = history.campaigns == world.bounds.campaigns[node].len();
        if is_last && !matches!(role, Role::Candidate(_)) {
            self.enabled[node] &= !world.promises[node];
        }
    }
}

/// An event that happens to a node.
#[derive(Clone, Debug)]
struct Action {
    node: usize,
    /// The number of the event among those of the node.
    number: usize,
    event: Rc<Event>,
}

impl simulator::Model for State<'_> {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let world = &mut *self.world.borrow_mut();
        let mut actions = Vec::new();
        world.expanded += 1;
        for node in NODES {
            for number in numbers(self.enabled[node]) {
                let mut next = *self;
                next.apply(world, node, number);
                if next.nodes != self.nodes || next.enabled != self.enabled {
                    actions.push(Action {
                        node,
                        number,
                        event: world.events[node][number].clone(),
                    });
                }
            }
        }
        actions
    }

    fn successor(&self, action: &Action) -> Self {
        let world = &mut *self.world.borrow_mut();
        let mut next = *self;
        next.apply(world, action.node, action.number);
        for node in NODES {
            // A leader counts votes at once.
            for vote in numbers(next.enabled[node] & world.votes[node]) {
                next.apply(world, node, vote);
            }
            next.drop_promises(world, node);
        }
        next
    }

    fn key(&self) -> impl Hash {
        (self.nodes, self.enabled)
    }

    fn describe(&self, action: &Action) -> String {
        let Action { node, event, .. } = action;
        let after = self.successor(action).nodes[*node];
        let result = self.world.borrow().nodes[after].describe();
        format!("n{node} {}\n  {result}", event.describe()).replace(&Slot::END.to_string(), "")
    }
}

fn numbers(mut events: Events) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if events == 0 {
            return None;
        }
        let lowest = events.trailing_zeros() as usize;
        events &= events - 1;
        Some(lowest)
    })
}

/// Checks every state within `bounds`, and that the `expected` situations are among them.
pub(super) fn search(bounds: Bounds, expected: &[&str]) {
    let mut world = World {
        bounds,
        nodes: NODES.map(|me| Node { me, ..Node::default() }).into(),
        events: Default::default(),
        steps: Vec::new(),
        sent: [0; 3],
        promises: [0; 3],
        votes: [0; 3],
        reached: BTreeSet::new(),
        expanded: 0,
    };

    for event in [Event::Campaign, Event::Sync, Event::Crash, Event::DeleteRecords] {
        world.send(&NODES, &event);
    }
    if bounds.truncates {
        for slot in 1..=bounds.slots {
            world.send(&NODES, &Event::Skip(Slot(slot)));
        }
    }

    let enabled = mem::take(&mut world.sent);
    let world = &RefCell::new(world);
    let mut checked = BTreeSet::new();
    let states = simulator::explore(State { world, nodes: NODES, enabled }, usize::MAX, |state| {
        let world = &mut *world.borrow_mut();
        if checked.insert(state.nodes) {
            let is_chosen_twice = check(state.nodes.map(|node| &world.nodes[node]))?;
            world.note(CHOSEN_TWICE, is_chosen_twice);
        }
        Ok(())
    });

    let World { reached, expanded, .. } = &*world.borrow();
    assert_eq!(*expanded, states, "the search was cut off");
    println!("{bounds:?}: complete, {states} states");
    for situation in [CHOSEN_TWICE, REPROPOSED, LOST_ROLE].iter().chain(expected) {
        simulator::assert_choice(
            reached.contains(situation),
            &format!("in some state {situation}"),
        );
    }
}
