//! The simulated operator, who replaces, adds and removes nodes, one task at a time.
//!
//! Like a real one, the operator acts on the status of a node that may no longer lead, and repeats
//! a request without waiting for its answer.

use protocol::{NodeId, Time};

use super::{
    replica::{Input, Replica},
    world::World,
};
use crate::{
    Config, Membership, MembershipChange, Status,
    replace::{Replacement, Step},
};

/// The operations that the group must acknowledge after a task, before that task counts as done.
const OPERATIONS_AFTER_TASK: u64 = 50;
/// The longest pause between two tasks.
const MAX_PAUSE_MILLIS: u64 = 1500;
/// The group grows only up to this many voters.
const MAX_VOTERS: usize = 5;

#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Replace { old: NodeId, new: NodeId, is_lost: bool },
    Add(NodeId),
    Remove(NodeId),
}

#[derive(Debug, Default)]
pub(super) struct Operator {
    pub(super) task: Option<Task>,
    /// The number of elections when the task's new node became a learner.
    elections_at_learner: Option<u64>,
    /// The number of acknowledged operations when the task's last change was complete.
    operations_at_end: Option<u64>,
    next_task_at: Time,
    pub(super) replaced_lost_nodes: u64,
}

impl Operator {
    pub(super) fn is_idle(&self) -> bool {
        self.task.is_none()
    }

    /// Starts a random task, unless it is too early for one.
    pub(super) fn start_task(&mut self, replicas: &mut Vec<Replica>, world: &mut World) {
        // Until the group has served, a founder may still need each of the others.
        let is_due = self.is_idle() && world.now >= self.next_task_at && world.operations > 0;
        if !is_due {
            return;
        }
        let Some(membership) = world.checker.memberships().newest() else { return };

        let voters: Vec<_> = membership.voters.keys().copied().collect();
        let leader = voters.iter().copied().find(|voter| replicas[index(*voter)].is_leader());
        let random_voter = world.rng.pick(&voters);
        let old = match leader {
            Some(leader) if world.rng.chance(200) => leader,
            _ => random_voter,
        };
        let new = NodeId(replicas.len() as u16 + 1);

        // Most tasks replace a lost node. A group of one or two would not survive that loss.
        let has_successor =
            voters.iter().any(|voter| *voter != old && replicas[index(*voter)].config().can_lead);
        let task = match (world.rng.below(8), voters.len()) {
            (0, _) if !has_successor => Task::Add(new),
            (0, 2..) | (1, MAX_VOTERS..) => Task::Remove(old),
            (2, _) => Task::Replace { old, new, is_lost: false },
            (1, ..MAX_VOTERS) | (_, 1 | 2) => Task::Add(new),
            _ => Task::Replace { old, new, is_lost: true },
        };
        self.task = Some(task);
        world.trace(format_args!("the operator begins {task:?}"));

        let mut address = new.to_string();
        match task {
            Task::Remove(_) => return,
            Task::Replace { is_lost: true, .. } => {
                if leader == Some(old) {
                    world.report.lost_leaders += 1;
                }
                replicas[index(old)].lose_for_good();
                if world.rng.chance(250) {
                    address = replicas[index(old)].config().addresses[&old].clone();
                }
            }
            Task::Replace { .. } | Task::Add(_) => {}
        }

        // The new node has the settings of the old one, but joins the group.
        let mut config =
            Config { me: new, members: vec![], ..replicas[index(old)].config().clone() };
        // At most one voter cannot lead, so that the group survives the loss of any other voter.
        if matches!(task, Task::Add(_)) {
            config.can_lead = true;
        }
        replicas.push(Replica::new(config.with_addresses([(new, address)])));
    }

    /// Asks the node at `target` for the next change, or ends the task.
    pub(super) fn advance(&mut self, target: usize, replicas: &mut [Replica], world: &mut World) {
        let Some(task) = self.task else { return };
        let memberships = world.checker.memberships();
        let newest = memberships.newest().expect("tasks begin after founding");

        if task.new_node().is_some_and(|new| newest.learners.contains_key(&new)) {
            self.elections_at_learner.get_or_insert(world.elections);
        } else if let Some(elections) = self.elections_at_learner.take()
            && world.elections >= elections + 2
        {
            world.report.promotions_after_two_elections += 1;
        }

        if task.is_done(newest) {
            // The loss of a disk before this could take the only knowledge of the change with it.
            if memberships.is_complete(newest) {
                self.finish(task, world);
            }
        } else if let Some(status) = replicas[target].status()
            && let Some(membership) = &status.membership
            && let Some(change) = task.next_change(&status, membership, replicas)
        {
            replicas[target].push(world.now, Input::Change { expected: membership.number, change });
        }
    }

    /// Ends a task whose changes are complete, once the group has served enough operations since.
    fn finish(&mut self, task: Task, world: &mut World) {
        let operations_at_end = *self.operations_at_end.get_or_insert(world.operations);
        if world.operations - operations_at_end < OPERATIONS_AFTER_TASK {
            return;
        }

        match task {
            Task::Replace { is_lost: true, .. } => {
                world.report.replaced_lost_nodes += 1;
                self.replaced_lost_nodes += 1;
            }
            Task::Replace { .. } => world.report.replaced_running_nodes += 1,
            Task::Add(_) => world.report.added_voters += 1,
            Task::Remove(_) => world.report.removed_voters += 1,
        }

        self.task = None;
        self.operations_at_end = None;
        self.next_task_at = world.within(MAX_PAUSE_MILLIS);
    }
}

impl Task {
    fn new_node(self) -> Option<NodeId> {
        match self {
            Self::Replace { new, .. } | Self::Add(new) => Some(new),
            Self::Remove(_) => None,
        }
    }

    fn is_done(self, membership: &Membership) -> bool {
        match self {
            Self::Replace { old, new, .. } => {
                membership.is_retired(old) && membership.is_voter(new)
            }
            Self::Add(new) => membership.is_voter(new),
            Self::Remove(old) => membership.is_retired(old),
        }
    }

    /// Returns the change to ask of a node with this `status` and `membership`.
    fn next_change(
        self,
        status: &Status,
        membership: &Membership,
        replicas: &[Replica],
    ) -> Option<MembershipChange> {
        let member = |new| replicas[index(new)].status()?.member;
        match self {
            Self::Replace { old, new, .. } => {
                let replacement = Replacement { old, new, member: member(new)? };
                // The plan fails on the status of a node that has not heard of `old` yet.
                match replacement.next_step(membership, &status.peers).ok()? {
                    Step::Change(change) => Some(change),
                    Step::Wait { .. } | Step::Done => None,
                }
            }
            // Only the leader's refusal delays the promotion here.
            Self::Add(new) if membership.member(new).is_some() => {
                Some(MembershipChange::Promote(new))
            }
            Self::Add(new) => Some(MembershipChange::AddLearner(new, member(new)?)),
            Self::Remove(old) => Some(MembershipChange::Remove(old)),
        }
    }
}

/// Returns the index of `node` among the replicas.
pub(super) fn index(node: NodeId) -> usize {
    usize::from(node.0) - 1
}
