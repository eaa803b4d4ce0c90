//! Model check of one transaction over two groups. [`layer_simulations::direct::txn_model`] has the model.

use layer_simulations::direct::txn_model::Limits;
use simulator::explore;
use txn2pc::{AckAt, Participant};

type World = layer_simulations::direct::txn_model::World<Participant>;

/// Searches all schedules within `limits`. Some must commit, and some must abort.
fn search(ack_at: AckAt, limits: Limits) {
    let mut commits = false;
    let mut aborts = false;
    let states = explore(World::new(ack_at, limits), usize::MAX, |world| {
        commits |= world.coordinator.is_none() && world.committed;
        aborts |= world.coordinator.is_none() && world.aborted;
        world.check()
    });
    println!("{ack_at:?}, {limits:?}: {states} states");
    assert!(commits && aborts, "resolution: no schedule ends in a commit, or none in an abort");
}

#[test]
fn resolver_races_with_coordinator() {
    for ack_at in [AckAt::Votes, AckAt::DecisionLogged] {
        search(ack_at, Limits { resolvers: 1, ..Limits::default() });
    }
}

#[test]
fn message_is_lost_or_participant_crashes_at_every_step() {
    for ack_at in [AckAt::Votes, AckAt::DecisionLogged] {
        search(ack_at, Limits { losses: 1, ..Limits::default() });
        search(ack_at, Limits { crashes: 1 + u8::from(simulator::is_soak()), ..Limits::default() });
    }
}

#[test]
fn participant_votes_no_and_client_continues() {
    let resolvers = simulator::is_soak().into();
    search(AckAt::Votes, Limits { votes_no: true, resolvers, ..Limits::default() });
}

#[test]
fn leader_refuses_prepare_without_voting() {
    let resolvers = simulator::is_soak().into();
    search(AckAt::Votes, Limits { refusals: 1, resolvers, ..Limits::default() });
}

#[test]
fn coordinator_aborts_without_a_vote_while_a_resolver_runs() {
    search(AckAt::Votes, Limits { unreachable: [false, true], resolvers: 1, ..Limits::default() });
    search(AckAt::Votes, Limits { unreachable: [true, true], losses: 1, ..Limits::default() });
}

#[test]
fn client_expires_and_is_forgotten() {
    let resolvers = simulator::is_soak().into();
    search(AckAt::Votes, Limits { expiry: true, resolvers, ..Limits::default() });
}

#[test]
#[ignore = "runs in soak"]
fn faults_during_resolution_and_expiry() {
    search(AckAt::Votes, Limits { losses: 1, resolvers: 1, ..Limits::default() });
    search(AckAt::Votes, Limits { crashes: 1, resolvers: 1, ..Limits::default() });
    search(AckAt::Votes, Limits { losses: 1, expiry: true, ..Limits::default() });
}
