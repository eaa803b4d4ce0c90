//! Weighted choice of actions for random walks.

use protocol::Rng;

use super::{model::Action, sim_cluster::SimCluster};

/// Picks the actions of one walk. The seed decides which actions are frequent and which messages
/// are slow.
pub(crate) struct ActionPicker {
    rng: Rng,
    salt: u64,
    weights: [u64; ACTION_KINDS],
}

/// The number of action classes with their own weight.
const ACTION_KINDS: usize = 8;
/// One in this many messages is slow.
const SLOW_ONE_IN: u64 = 4;

impl ActionPicker {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let salt = rng.next_u64();
        let weights = std::array::from_fn(|_| [1, 4, 16][rng.below(3) as usize]);
        Self { rng, salt, weights }
    }

    /// Returns the index of a randomly chosen action.
    pub(crate) fn choose(&mut self, cluster: &SimCluster, actions: &[Action]) -> usize {
        let weights: Vec<u64> = actions.iter().map(|action| self.weight(cluster, action)).collect();
        let mut remaining = self.rng.below(weights.iter().sum::<u64>().max(1));
        weights
            .iter()
            .take_while(|weight| {
                let is_past = remaining >= **weight;
                remaining = remaining.saturating_sub(**weight);
                is_past
            })
            .count()
    }

    /// Returns the relative probability of `action`.
    fn weight(&self, cluster: &SimCluster, action: &Action) -> u64 {
        let (base_weight, kind) = match action {
            Action::Deliver(message, _) => {
                let message = &cluster.messages[*message];
                let is_slow = (message.digest ^ self.salt).is_multiple_of(SLOW_ONE_IN);
                (if is_slow { 2 } else { 100 }, 0)
            }
            Action::SendRequest(..) => (40, 1),
            Action::Tick(_) | Action::EndBackoff(_) => (20, 2),
            Action::Duplicate(..) | Action::SendStaleRequest(..) => (4, 3),
            Action::SuspectAllExcept(_) => (1, 4),
            Action::FailForward(_) => (6, 5),
            Action::BackupTimeout(_) => (6, 6),
            Action::Restart(_)
            | Action::StartTwin(_)
            | Action::RestartService
            | Action::IsolatePrimary => (1, 7),
        };
        base_weight * self.weights[kind]
    }
}
