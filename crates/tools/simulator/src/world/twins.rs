//! Checks with a *twin*: a second core that gets the same inputs, to detect nondeterminism.

use protocol::{Core, NodeId};

use super::{SystemUnderTest, Violation, World};

/// The chance, after each event, that a node's full state is compared with its twin's.
const COMPARE_PER_MILLE: u64 = 10;
/// The chance that an idempotent request is delivered twice to a twin.
const REPEAT_PER_MILLE: u64 = 4;
/// The request id of such a duplicate. Its reply is discarded.
const REPEATED_REQUEST_ID: u64 = u64::MAX;

impl<S: SystemUnderTest> World<S> {
    /// Decides whether to deliver `request` a second time to the twin of `node`.
    pub(super) fn should_repeat(
        &mut self,
        node: NodeId,
        request: &<S::Core as Core>::Request,
    ) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.twin.is_some())
            && self.system.is_idempotent(request)
            && self.twin_rng.chance(REPEAT_PER_MILLE)
    }

    /// Delivers `request` again to the twin of `to`, and checks that it saves nothing and keeps its
    /// state.
    ///
    /// The twin is then discarded, because its extra reply would differ from the original's
    /// actions.
    pub(super) fn check_idempotent(
        &mut self,
        from: NodeId,
        to: NodeId,
        request: <S::Core as Core>::Request,
    ) -> Result<(), Violation> {
        let now = self.now;
        let Some(state) = self.nodes.get_mut(&to) else { return Ok(()) };
        let (Some(durable_core), Some(mut twin)) = (&state.durable_core, state.twin.take()) else {
            return Ok(());
        };

        let before = self.system.idempotent_state(durable_core.core());
        let saved = twin.saved_lsn();
        let description = format!("{request:?}");
        twin.on_request(state.clock.local_time(now), REPEATED_REQUEST_ID, Some(from), request);
        let after = self.system.idempotent_state(twin.core());
        if before == after && twin.saved_lsn() == saved {
            self.stats.repeated_requests += 1;
            return Ok(());
        }

        let effect = if before == after {
            "saved a record".into()
        } else {
            format!("changed the state\n{}", crate::text_difference(&after, &before))
        };
        let message = format!("idempotence: the repeated request {description} {effect}");
        Err(Violation { at: now, node: to, message })
    }

    /// Occasionally compares the full state of `node` with its twin's.
    pub(super) fn compare_with_twin(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(state) = self.nodes.get(&node) else { return Ok(()) };
        let (Some(durable_core), Some(twin)) = (&state.durable_core, &state.twin) else {
            return Ok(());
        };
        self.stats.twin_events += 1;
        if !self.twin_rng.chance(COMPARE_PER_MILLE) {
            return Ok(());
        }

        self.stats.twin_comparisons += 1;
        let original = self.system.full_state(durable_core.core());
        let twin_state = self.system.full_state(twin.core());
        if original == twin_state {
            return Ok(());
        }
        let difference = crate::text_difference(&twin_state, &original);
        let message = format!("determinism: the same inputs led to two states\n{difference}");
        Err(Violation { at: self.now, node, message })
    }
}
