//! The model checks: initial states, fault budgets and states that must be reachable.
//!
//! `ModelCheck::new(cluster, n)` explores up to `n` view changes. A *forward* is a batch of
//! operations that the primary sends to its backup.

use pbservice::Request;
use protocol::NodeId;

use super::{
    actors::{Payload, Reductions},
    history::Op::{Append, Get, Open},
    model::{FaultBudget, Goal, ModelCheck, NO_FAULTS, UNLIMITED},
    state::ModelState,
};

/// The behavior that these reductions omit is covered by the replica tests and the random walks.
const ALL_REDUCTIONS: Reductions =
    Reductions { instant_pings: true, drop_stale_replies: true, drop_stale_forwards: true };
const KEEP_STALE_FORWARDS: Reductions = Reductions { drop_stale_forwards: false, ..ALL_REDUCTIONS };

/// The process index of the initial primary.
const PRIMARY: usize = 0;
/// The process index of the initial backup.
const BACKUP: usize = 1;
/// The index of the first operation in a client's program.
const FIRST_OP: usize = 0;

const ANY_DEPTH: usize = usize::MAX;
const MAX_WALK_STEPS: usize = 1_000;
/// The depth of the exhaustive search with unlimited view changes.
const MAX_DEPTH: usize = 7;

/// All faults that leave every server running and eventually reachable.
const UNLIMITED_FAULTS: FaultBudget = FaultBudget {
    attempts: UNLIMITED,
    ticks: UNLIMITED,
    suspicions: UNLIMITED,
    max_suspected: 2,
    duplicates: UNLIMITED,
    failed_forwards: UNLIMITED,
    backup_timeouts: UNLIMITED,
    service_restarts: UNLIMITED,
    ..NO_FAULTS
};

/// Prepares `cluster` as the initial state of a search.
fn configure(mut cluster: ModelState, reductions: Reductions, budget: FaultBudget) -> ModelState {
    cluster.reductions = reductions;
    cluster.budget = budget;
    cluster.canonicalize();
    cluster
}

/// Returns whether the forward with only the first append is in flight.
fn is_first_forward_in_flight(cluster: &ModelState) -> bool {
    cluster.messages.iter().any(|message| match &*message.payload {
        Payload::Request(Request::Forward(forward)) => forward.items.len() == 1,
        _ => false,
    })
}

/// Returns a cluster with two forwards in flight: one with the first client's append, and its retry
/// with both clients' appends.
fn two_forwards() -> ModelState {
    let mut cluster = ModelState::new(2, &[&[Append('a'), Get], &[Append('b')]]).paired();
    cluster.send_request(0, FIRST_OP, PRIMARY);
    cluster.canonicalize();
    cluster.send_request(1, FIRST_OP, PRIMARY);
    cluster.canonicalize();
    cluster.fail_forward(PRIMARY);
    cluster
}

/// The second forward arrives first, or is the only one that arrives.
#[test]
#[ignore = "runs in soak"]
fn reordered_forwards_stay_linearizable() {
    let budget = FaultBudget { attempts: 2, ticks: 1, suspicions: 1, ..NO_FAULTS };
    let goals: &[Goal] = &[("all clients finish", ModelState::is_done)];
    ModelCheck::new(configure(two_forwards(), KEEP_STALE_FORWARDS, budget.clone()), 1)
        .explore(ANY_DEPTH, goals);

    let mut cluster = two_forwards();
    let is_second = |payload: &Payload| match payload {
        Payload::Request(Request::Forward(forward)) => forward.items.len() == 2,
        _ => false,
    };
    let second = cluster
        .messages
        .iter()
        .position(|message| is_second(&message.payload))
        .expect("the retry was sent");
    let second = cluster.messages.remove(second);
    cluster.deliver(&second, BACKUP);
    let goals: &[Goal] = &[
        ("all clients finish, and the first forward arrived after the second", |cluster| {
            cluster.is_done() && !is_first_forward_in_flight(cluster)
        }),
        ("all clients finish, and the first forward has not arrived", |cluster| {
            cluster.is_done() && is_first_forward_in_flight(cluster)
        }),
    ];
    ModelCheck::new(configure(cluster, KEEP_STALE_FORWARDS, budget), 1).explore(ANY_DEPTH, goals);
}

/// A write acknowledged without a backup is never lost, however early the primary is isolated.
#[test]
#[ignore = "runs in soak"]
fn promoted_backup_has_writes_from_before_transfer() {
    let mut cluster = ModelState::new(1, &[&[Append('a')], &[Append('b'), Get]]).alone();
    cluster.send_request(0, FIRST_OP, PRIMARY);
    let mut cluster = cluster.run_until(|cluster| cluster.clients[0].is_done());
    cluster.start(NodeId(2));

    let budget = FaultBudget {
        attempts: 2,
        ticks: 2,
        suspicions: 1,
        failed_forwards: 1,
        isolations: 1,
        ..NO_FAULTS
    };
    let goals: &[Goal] = &[
        ("the promoted backup returns both appends", |cluster| {
            cluster.isolated == Some(NodeId(1))
                && cluster.clients[1].last_read.as_deref() == Some("ab")
        }),
        ("the primary is isolated during the transfer, and the client waits", |cluster| {
            let stuck = cluster.isolated == Some(NodeId(1)) && !cluster.is_acknowledged();
            stuck && cluster.view().backup.is_some() && cluster.clients[1].completed == 0
        }),
    ];

    ModelCheck::new(configure(cluster, ALL_REDUCTIONS, budget), 2).explore(ANY_DEPTH, goals);
}

#[test]
#[ignore = "runs in soak"]
fn one_client_with_one_server_is_linearizable() {
    let program: &[_] = &[Open, Append('a'), Append('b'), Get];
    let cluster = ModelState::new(1, &[program]).run_until(ModelState::is_acknowledged);
    let budget = FaultBudget { attempts: 3, ticks: UNLIMITED, duplicates: 2, ..NO_FAULTS };
    let cluster = configure(cluster, Reductions::default(), budget);
    let goals: &[Goal] = &[("the client reads both appends", has_read_ab)];
    ModelCheck::new(cluster, u64::MAX).explore(ANY_DEPTH, goals);
}

fn has_read_ab(cluster: &ModelState) -> bool {
    cluster.clients[0].last_read.as_deref() == Some("ab")
}

/// Explores runs with no view change, with at most one, and with any number.
#[test]
#[ignore = "runs in soak"]
fn one_client_with_three_servers_is_linearizable() {
    let start = |program, budget| {
        configure(ModelState::new(3, &[program]).paired(), ALL_REDUCTIONS, budget)
    };
    let long: &[_] = &[Append('a'), Append('b'), Get];
    let short: &[_] = &[Append('a'), Get];
    let done: Goal = ("all clients finish", ModelState::is_done);
    let failed_over: Goal = ("another primary answers", |cluster| {
        cluster.is_done() && cluster.primary() != Some(NodeId(1))
    });

    let budget = FaultBudget {
        attempts: 2,
        ticks: UNLIMITED,
        failed_forwards: 2,
        duplicates: 1,
        ..NO_FAULTS
    };
    let goals: &[Goal] = &[done];
    ModelCheck::new(start(long, budget), 0).explore(ANY_DEPTH, goals);

    let budget = FaultBudget {
        attempts: 2,
        ticks: UNLIMITED,
        suspicions: 1,
        failed_forwards: 1,
        duplicates: 1,
        ..NO_FAULTS
    };
    let goals: &[Goal] = &[done, failed_over];
    ModelCheck::new(start(long, budget), 1).explore(ANY_DEPTH, goals);

    let budget = FaultBudget {
        attempts: 2,
        ticks: UNLIMITED,
        suspicions: 1,
        backup_timeouts: 1,
        ..NO_FAULTS
    };
    let goals: &[Goal] = &[
        done,
        failed_over,
        ("the client finishes with n3 as backup", |cluster| {
            let backup = cluster.view().backup.as_ref();
            cluster.is_done() && backup.is_some_and(|server| server.member.node == NodeId(3))
        }),
    ];
    ModelCheck::new(start(short, budget), 1).explore(ANY_DEPTH, goals);

    let budget = FaultBudget {
        attempts: 2,
        ticks: UNLIMITED,
        suspicions: UNLIMITED,
        failed_forwards: 1,
        ..NO_FAULTS
    };
    let goals: &[Goal] = &[done, failed_over];
    ModelCheck::new(start(short, budget), u64::MAX).explore(MAX_DEPTH, goals);
}

fn two_clients(budget: FaultBudget) -> ModelCheck {
    let programs: [&[_]; 2] = [&[Append('a'), Append('b'), Get], &[Append('x'), Append('y'), Get]];
    ModelCheck::new(
        configure(ModelState::new(3, &programs).paired(), Reductions::default(), budget),
        u64::MAX,
    )
}

#[test]
#[ignore = "runs in soak"]
fn random_walks_with_two_clients_are_linearizable() {
    for budget in
        [UNLIMITED_FAULTS, FaultBudget { restarts: 2, node_id_clashes: 1, ..UNLIMITED_FAULTS }]
    {
        let done_after_many_views = simulator::seeds(50, |seed| {
            let cluster = two_clients(budget.clone()).random_walk(seed, MAX_WALK_STEPS).cluster;
            cluster.is_done() && cluster.view().number.0 > 10
        });
        let is_varied = simulator::has_few_seeds() || done_after_many_views.contains(&true);
        simulator::assert_choice(is_varied, "in one walk the clients finish after view 10");
    }
}

#[test]
#[ignore = "runs in soak"]
fn all_clients_finish_after_faults_end() {
    simulator::seeds(100, |seed| {
        let mut model = two_clients(UNLIMITED_FAULTS).random_walk(seed, 60);
        simulator::event!("the faults end, and the clients retry at the primary");
        assert!(model.cluster.run_to_completion(), "progress: {}", model.cluster.describe());
        model.check().unwrap_or_else(|violation| panic!("{violation}"));
    });
}
