//! The scripted tests, in the order of the stages, and the run with random faults.
//!
//! A script sets up the situation in which a classic bug does harm. It rarely checks anything itself,
//! because the contract is checked in each call. Each test returns its group, which must then recover.

use std::time::Duration;

use group_simulation::with_drift;
use paxosrsm::consensus::{MAX_COMMAND_BYTES, Role};
use protocol::{NodeId, Time};
use simulator::{DurationRange, Fault, FaultPlan, add_leader_churn};

use crate::{
    MAX_TRAILING_ENTRIES,
    contract::Contract,
    group::{
        ALL, COMMAND, ELECTION_LIMIT, Group, List, Operation, Others, Setup, common_leader, note,
        status,
    },
    observer::observe,
    rules::{self, Failure},
};

/// Long enough for a few syncs and round trips, and too short for a timeout.
const MOMENT: Duration = Duration::from_millis(5);
/// Long enough for a heartbeat.
const HEARTBEAT_TIME: Duration = Duration::from_millis(250);
/// The time for which a script waits for something that a core need not do.
const PATIENCE: Duration = Duration::from_secs(5);
/// The time for which a group without faults must keep a leader.
const STABLE_TIME: Duration = Duration::from_secs(5);
/// The most restarts with which a script keeps other members from winning an election.
const MAX_RESTARTS: usize = 20;
/// A snapshot threshold, in bytes, that about ten commands reach.
const FREQUENT_SNAPSHOTS: u64 = 100;
/// Enough entries that a member that misses them needs a snapshot.
const MANY_ENTRIES: u64 = 20 * MAX_TRAILING_ENTRIES;
/// The time in which the disks must have fewer records than that, after so many commands.
const TRUNCATION_LIMIT: Duration = Duration::from_secs(10);
/// The time for which a random run has faults.
const FAULT_PHASE: Duration = Duration::from_secs(4);

/// A group that has elected its first leader. Each half of the followers is a majority with the
/// leader, and so are both halves together.
struct Started {
    group: Group,
    leader: NodeId,
    first_half: Vec<NodeId>,
    second_half: Vec<NodeId>,
}

fn start(setup: Setup<'_>) -> Started {
    let mut group = setup.start();
    let leader = group.wait_for_leader(&group.nodes.clone());
    let mut first_half = group.except(&[leader]);
    let second_half = first_half.split_off(first_half.len() / 2);
    Started { group, leader, first_half, second_half }
}

fn with(node: NodeId, others: &[NodeId]) -> Vec<NodeId> {
    [&[node], others].concat()
}

/// Commits a command with only the members `connected`.
fn commit_among(group: &mut Group, connected: &[NodeId], others: Others) {
    group.connect(connected, others);
    group.commit(connected);
}

/// Tries to make `favorite` the leader, with the votes of the `voters`. A voter is restarted whenever it
/// campaigns. Returns at the moment of the victory.
fn elect(group: &mut Group, favorite: NodeId, voters: &[NodeId]) {
    let connected = with(favorite, voters);
    group.connect(&connected, Others::Pause);

    // The favorite keeps its pending calls, unless it still takes itself for the leader.
    let has_old_role = status(favorite).role == Role::Leader;
    group.restart(if has_old_role { &connected } else { voters });

    let end = group.after(PATIENCE);
    let mut restarts = 0;
    while status(favorite).role != Role::Leader
        && let Some(node) = group.step(end)
    {
        if node != favorite && status(node).role != Role::Follower && restarts < MAX_RESTARTS {
            restarts += 1;
            group.restart(&[node]);
        }
    }
}

// Stage 1: elect.

pub(crate) fn elects_a_leader_and_keeps_it(setup: Setup<'_>) -> Group {
    let mut group = setup.start();
    let nodes = group.nodes.clone();

    // The first elections may overlap, so only some leader must last.
    let end = group.after(ELECTION_LIMIT);
    loop {
        let leader = group.wait_for_leader(&nodes);
        let is_deposed = |contract: &Contract| common_leader(contract, &nodes) != Ok(leader);
        if !group.run_until(STABLE_TIME, is_deposed) {
            return group;
        }

        if group.simulation.now() >= end {
            let details = format!(
                "No leader has lasted for {STABLE_TIME:?}, although no message was lost. The latest \
                 was {leader}."
            );
            let call = observe(|observer| observer.contract.call);
            Failure::new(rules::STABLE_LEADER, details).with_calls([call]).raise();
        }
    }
}

pub(crate) fn replaces_a_leader_that_is_cut_off(setup: Setup<'_>) -> Group {
    let Started { mut group, mut leader, .. } = start(setup);
    for _ in 0..3 {
        group.cut_off(&[leader]);
        group.wait_for_leader(&group.except(&[leader]));
        group.heal();
        leader = group.wait_for_leader(&group.nodes.clone());
    }
    group
}

pub(crate) fn minority_elects_no_leader(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half, second_half } = start(setup);
    group.inject(&Fault::Partition(vec![vec![leader], first_half, second_half]));

    // Votes that were on their way may still decide an election.
    group.run_for(MOMENT);
    let earlier = observe(|observer| observer.contract.elections.len());
    group.run_until(PATIENCE, |contract| contract.elections.len() > earlier);

    if let Some(won) = observe(|observer| observer.contract.elections.get(earlier).copied()) {
        let details =
            format!("{} has won term {}, although it reaches no majority.", won.node, won.term);
        Failure::new(rules::MAJORITY, details).with_calls([won.call]).raise();
    }
    group
}

/// Starts a group, and holds all messages back until two members campaign. Returns these two, unless
/// the core does not campaign without an answer from its peers.
fn start_two_candidates(setup: Setup<'_>) -> (Group, Vec<NodeId>) {
    let candidates = |contract: &Contract| -> Vec<NodeId> {
        let members = contract.members.iter();
        let candidates = members.filter(|(_, member)| member.status.role == Role::Candidate);
        candidates.map(|(node, _)| *node).take(2).collect()
    };

    let mut group = setup.start();
    group.run_until(PATIENCE, Contract::is_founded);
    note(format_args!("All messages are held back, until the test delivers them"));
    group.hold_all_but(&[], ALL);
    group.run_until(PATIENCE, |contract| candidates(contract).len() == 2);
    group.run_for(MOMENT);
    (group, observe(|observer| candidates(&observer.contract)))
}

/// Delivers the held messages of `candidate` to the `voters`, and then their answers.
fn canvass(group: &mut Group, candidate: NodeId, voters: &[NodeId]) {
    group.release(&[candidate], voters);
    group.run_for(MOMENT);
    group.release(voters, &[candidate]);
    group.run_for(MOMENT);
}

pub(crate) fn two_candidates_do_not_both_win(setup: Setup<'_>) -> Group {
    let (mut group, candidates) = start_two_candidates(setup);
    let voters = group.except(&candidates);

    // An election may have several phases.
    for &candidate in candidates.iter().cycle().take(6) {
        canvass(&mut group, candidate, &voters);
    }
    group
}

/// A candidate gets the votes of an earlier campaign, after the voters have elected its rival.
pub(crate) fn late_votes_make_no_second_leader(setup: Setup<'_>) -> Group {
    let (mut group, candidates) = start_two_candidates(setup);
    let [slow, rival] = candidates[..] else { return group };
    let voters = group.except(&candidates);
    group.release(&[slow], &voters);
    group.run_for(MOMENT);

    let term = status(slow).term;
    let connected = with(rival, &voters);
    group.connect(&connected, Others::Pause);
    group.wait_for_leader(&connected);

    group.connect(&connected, Others::Run);
    group.run_until(PATIENCE, |contract| contract.members[&slow].status.term > term);
    note(format_args!("{slow} gets the messages that were held back"));
    // Newer messages could make the candidate give up, so their order is left to chance.
    group.release(&voters, &[slow]);
    group.run_for(MOMENT);
    group
}

// Stage 2: replicate.

pub(crate) fn commits_through_every_member(setup: Setup<'_>) -> Group {
    let Started { mut group, .. } = start(setup);
    for node in group.nodes.clone().into_iter().cycle().take(10) {
        group.commit(&[node]);
    }
    group
}

pub(crate) fn commits_concurrent_and_large_commands(setup: Setup<'_>) -> Group {
    let Started { mut group, .. } = start(setup);
    let nodes = group.nodes.clone();
    for _ in 0..3 {
        for node in nodes.iter().cycle().take(40) {
            group.submit(*node, COMMAND);
        }
        group.commit(&nodes);
    }

    note(format_args!("The next command has `MAX_COMMAND_BYTES`"));
    group.execute(&nodes, Operation::Command(MAX_COMMAND_BYTES));
    group
}

pub(crate) fn commits_despite_lost_messages(mut setup: Setup<'_>) -> Group {
    setup.plan.profile.loss = 100;
    let mut group = setup.start();
    note(format_args!("Each link loses a tenth of its messages"));
    for _ in 0..20 {
        group.commit(&group.nodes.clone());
    }
    group
}

pub(crate) fn leader_that_is_cut_off_commits_nothing(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, .. } = start(setup);
    group.commit(&[leader]);

    group.cut_off(&[leader]);
    for _ in 0..3 {
        group.submit(leader, COMMAND);
    }
    group.commit(&group.except(&[leader]));
    group
}

/// A leader is replaced before it hears that its followers have a command, so it cannot call that command refused.
pub(crate) fn command_outlives_its_leader(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, .. } = start(setup);
    let followers = group.except(&[leader]);
    group.commit(&[leader]);

    for &from in &followers {
        group.inject(&Fault::Hold { from, to: leader, rate: ALL });
    }
    group.submit(leader, COMMAND);
    group.run_for(MOMENT);

    group.cut_off(&[leader]);
    group.commit(&followers);
    group.run_for(PATIENCE);
    group
}

/// Members that have missed a command come back at the moment when the leader is lost.
pub(crate) fn new_leader_has_all_committed_entries(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half: lagging, .. } = start(setup);
    group.cut_off(&lagging);
    group.commit(&group.except(&lagging));
    let alone = group.rng.between(Duration::ZERO, Duration::from_secs(2));
    group.run_for(alone);

    group.cut_off(&[leader]);
    group.commit(&group.except(&[leader]));
    group
}

// Stage 3: restart.

/// All members lose power as soon as a command is acknowledged.
pub(crate) fn entries_survive_a_power_cut_of_all(mut setup: Setup<'_>) -> Group {
    setup.plan.profile.sync_latency =
        DurationRange::new(Duration::from_millis(5), Duration::from_millis(20));
    let mut group = setup.start();
    let nodes = group.nodes.clone();
    for _ in 0..10 {
        group.commit(&nodes);
        group.restart(&nodes);
    }
    group
}

/// The only followers that have a command lose power, and the leader never helps them.
pub(crate) fn entries_survive_a_power_cut_of_followers(mut setup: Setup<'_>) -> Group {
    setup.plan.profile.sync_latency.max = Duration::from_millis(20);
    let Started { mut group, leader, first_half: witnesses, .. } = start(setup);
    commit_among(&mut group, &with(leader, &witnesses), Others::Pause);
    group.restart(&witnesses);

    let followers = group.except(&[leader]);
    commit_among(&mut group, &followers, Others::Pause);
    group
}

pub(crate) fn votes_survive_a_power_cut(setup: Setup<'_>) -> Group {
    let (mut group, candidates) = start_two_candidates(setup);
    let voters = group.except(&candidates);
    for &candidate in candidates.iter().cycle().take(6) {
        canvass(&mut group, candidate, &voters);
        if status(candidate).role == Role::Leader {
            group.restart(&voters);
        }
    }
    group
}

// Stage 4: competing leaders.

/// Followers get old messages of their leader, after they have acknowledged a newer command.
pub(crate) fn late_requests_undo_no_entries(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half: witnesses, .. } = start(setup);
    group.run_for(MOMENT);
    group.connect(&[leader], Others::Pause);
    group.submit(leader, COMMAND);
    group.run_for(HEARTBEAT_TIME);
    commit_among(&mut group, &with(leader, &witnesses), Others::Pause);

    group.cut_off(&[leader]);
    group.run_for(MOMENT);
    note(format_args!("The messages of {leader} that were held back reach {}", List(&witnesses)));
    group.release(&[leader], &witnesses);
    group.run_for(MOMENT);

    let followers = group.except(&[leader]);
    commit_among(&mut group, &followers, Others::Pause);
    group
}

/// A leader gets acknowledgments from its earlier term, for entries that have been replaced since.
pub(crate) fn replies_to_an_earlier_term_commit_nothing(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half, .. } = start(setup);
    let slow = first_half[0];
    let others = group.except(&[leader, slow]);
    let voters = &others[..group.nodes.len() / 2];

    // Only one follower stores these commands, and its acknowledgments are held back.
    group.connect(&[leader, slow], Others::Pause);
    group.inject(&Fault::Hold { from: slow, to: leader, rate: ALL });
    for _ in 0..12 {
        group.submit(leader, COMMAND);
        group.run_for(MOMENT);
    }

    // Another leader replaces the commands, also in the log of the first leader.
    commit_among(&mut group, &others, Others::Pause);
    commit_among(&mut group, &with(leader, &others), Others::Pause);
    group.run_for(HEARTBEAT_TIME);

    // The first leader wins again. Its next command is one acknowledgment short of a majority.
    elect(&mut group, leader, voters);
    group.run_for(MOMENT);
    let minority = with(leader, &voters[1..]);
    group.connect(&minority, Others::Pause);
    group.submit(leader, COMMAND);
    group.run_for(MOMENT);
    note(format_args!("The messages of {slow} that were held back reach {leader}"));
    group.release(&[slow], &[leader]);
    group.run_for(MOMENT);

    let majority = group.except(&minority);
    commit_among(&mut group, &majority, Others::Pause);
    group
}

/// A leader gets acknowledgments from its earlier term, for entries that it proposes again. A rival has newer
/// entries, which this leader has not seen.
pub(crate) fn replies_to_an_earlier_term_commit_no_old_entry(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half, second_half } = start(setup);
    let slow = first_half[0];
    let rival = second_half[0];
    let voters = &group.except(&[leader, slow, rival])[..group.nodes.len() / 2];
    group.commit(&[leader]);
    group.run_for(HEARTBEAT_TIME);

    // Only one follower stores this command, and its acknowledgment is held back.
    group.connect(&[leader, slow], Others::Pause);
    group.inject(&Fault::Hold { from: slow, to: leader, rate: ALL });
    group.submit(leader, COMMAND);
    group.run_for(MOMENT);

    // The rival wins, but no peer gets its command.
    elect(&mut group, rival, voters);
    group.connect(&[rival], Others::Pause);
    group.submit(rival, COMMAND);
    group.run_for(MOMENT);

    // The first leader hears of that election, and wins the next one. Its old command is then one
    // acknowledgment short of a majority.
    group.connect(&with(leader, voters), Others::Pause);
    group.run_until(PATIENCE, |contract| contract.members[&leader].status.role != Role::Leader);
    elect(&mut group, leader, voters);
    let minority = with(leader, &voters[1..]);
    group.connect(&minority, Others::Pause);
    note(format_args!("The messages of {slow} that were held back reach {leader}"));
    group.release(&[slow], &[leader]);
    group.run_for(MOMENT);

    let majority = group.except(&minority);
    commit_among(&mut group, &majority, Others::Pause);
    group
}

/// Figure 8 of the Raft paper: a majority has an old entry, but a member with a newer one can still win.
pub(crate) fn entries_survive_alternating_leaders(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, first_half: voters, second_half } = start(setup);
    let rival = second_half[0];
    group.commit(&[leader]);
    group.run_for(HEARTBEAT_TIME);

    // These commands are too many and too large for one message, so they will spread in several steps.
    group.connect(&[leader], Others::Pause);
    for _ in 0..80 {
        group.submit(leader, Operation::Command(16 << 10));
    }
    group.run_for(MOMENT);

    // The rival wins, but no peer gets its entries.
    elect(&mut group, rival, &voters);
    group.connect(&[rival], Others::Pause);
    group.submit(rival, COMMAND);
    group.run_for(MOMENT);

    // The first leader wins again, and is lost at the moment at which it outputs a new entry.
    let end = observe(|observer| observer.contract.end());
    elect(&mut group, leader, &voters);
    group.run_until(PATIENCE, |contract| contract.end() > end);

    elect(&mut group, rival, &voters);
    group.commit(&with(rival, &voters));
    group
}

// Stage 5: reads.

pub(crate) fn reads_through_every_member(setup: Setup<'_>) -> Group {
    let Started { mut group, .. } = start(setup);
    let nodes = group.nodes.clone();
    for writer in nodes.iter().cycle().take(5) {
        for reader in &nodes {
            group.execute(&[*reader], Operation::Read);
            group.execute(&[*reader], Operation::LocalRead);
        }
        group.commit(&[*writer]);
    }
    group
}

/// A leader gets a read in the moment of its election, when it may not know what is committed.
pub(crate) fn new_leader_reads_all_committed_entries(setup: Setup<'_>) -> Group {
    let Started { mut group, .. } = start(setup);
    let nodes = group.nodes.clone();
    for _ in 0..5 {
        group.commit(&nodes);
        let earlier = observe(|observer| observer.contract.elections.len());
        group.restart(&nodes);
        group.run_until(ELECTION_LIMIT, |contract| contract.elections.len() > earlier);
        group.execute(&nodes, Operation::Read);
    }
    group
}

/// A leader that has been replaced gets a read, and then the replies to its last heartbeats.
pub(crate) fn deposed_leader_answers_no_read(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, .. } = start(setup);
    let followers = group.except(&[leader]);
    group.commit(&[leader]);

    note(format_args!("All messages to {leader} are held back"));
    for &from in &followers {
        group.simulation.inject(&Fault::Hold { from, to: leader, rate: ALL });
    }
    group.submit(leader, Operation::Read);
    group.run_for(HEARTBEAT_TIME);

    group.cut_off(&[leader]);
    let others = group.rng.pick(&[Others::Run, Others::Pause]);
    commit_among(&mut group, &followers, others);

    group.pause_all_but(&group.nodes.clone());
    group.submit(leader, Operation::Read);
    group.run_for(MOMENT);
    note(format_args!("{leader} gets the messages that were held back"));
    group.release(&followers, &[leader]);
    group.run_for(HEARTBEAT_TIME);
    group
}

// Stage 6: snapshots.

fn start_compacting(mut setup: Setup<'_>) -> Started {
    setup.params.snapshot_bytes = FREQUENT_SNAPSHOTS;
    start(setup)
}

fn commit_many(group: &mut Group, servers: &[NodeId]) {
    for _ in 0..MANY_ENTRIES {
        group.commit(servers);
    }
    group.execute(servers, Operation::Read);
}

pub(crate) fn truncates_its_log(setup: Setup<'_>) -> Group {
    let Started { mut group, .. } = start_compacting(setup);
    let nodes = group.nodes.clone();
    for _ in 0..3 {
        commit_many(&mut group, &nodes);
        wait_for_short_logs(&mut group);
        group.restart(&nodes);
    }
    group
}

/// Commits commands slowly, so that followers keep up, until each disk has few records.
fn wait_for_short_logs(group: &mut Group) {
    let nodes = group.nodes.clone();
    let end = group.after(TRUNCATION_LIMIT);
    for &node in &nodes {
        while let records = group.simulation.durable_records(node) as u64
            && records >= MANY_ENTRIES
        {
            if group.simulation.now() >= end {
                let details = format!(
                    "{node} keeps {records} records on its disk, although it takes a snapshot after \
                     about ten commands. `Effects::truncate_log` frees records."
                );
                Failure::new(rules::BOUNDED_LOG, details).raise();
            }
            group.run_for(HEARTBEAT_TIME);
            group.commit(&nodes);
        }
    }
}

/// Returns a group whose first leader is down, and has missed entries that the others have truncated.
fn start_with_lagging_member(setup: Setup<'_>) -> Started {
    let mut started = start_compacting(setup);
    let Started { group, leader, .. } = &mut started;
    // These commands stay in the member's log, and are never committed.
    group.cut_off(&[*leader]);
    for _ in 0..3 {
        group.submit(*leader, COMMAND);
    }
    group.run_for(MOMENT);

    group.inject(&Fault::Crash(*leader));
    let others = group.except(&[*leader]);
    commit_many(group, &others);
    started
}

pub(crate) fn lagging_member_gets_a_snapshot(setup: Setup<'_>) -> Group {
    let Started { mut group, leader: lagging, .. } = start_with_lagging_member(setup);
    let nodes = group.nodes.clone();
    group.heal();

    // The group goes on while the member loads the snapshot.
    let end = group.after(PATIENCE);
    let end_of_log = observe(|observer| observer.contract.end());
    while observe(|observer| observer.contract.members[&lagging].next < end_of_log)
        && group.simulation.now() < end
    {
        group.commit(&nodes);
        group.run_for(MOMENT);
    }
    group.restart(&nodes);
    group
}

/// A member loses power when it has a peer's snapshot on its disk, but no record of that.
pub(crate) fn installation_survives_a_power_cut(setup: Setup<'_>) -> Group {
    let Started { mut group, leader: lagging, .. } = start_with_lagging_member(setup);
    group.heal();
    group.run_until(PATIENCE, |contract| contract.members[&lagging].is_paused);
    let delay = group.rng.pick(&[Duration::ZERO, Duration::from_micros(500), MOMENT]);
    group.run_for(delay);
    group.restart(&[lagging]);
    group
}

/// A crash between writing a snapshot and truncating the log leaves a log that refers to the older
/// snapshot. The recovered core must offer the newer one, because the replica serves no other.
pub(crate) fn offers_a_snapshot_from_just_before_a_crash(setup: Setup<'_>) -> Group {
    let Started { mut group, leader: lagging, .. } = start_with_lagging_member(setup);
    let others = group.except(&[lagging]);
    note(format_args!("The next snapshots become durable, but `compact` is not called for them"));
    group.simulation.set_loses_snapshot_reports(true);
    commit_many(&mut group, &others);

    // A further snapshot would hide the bug.
    group.simulation.set_loses_snapshot_reports(false);
    group.simulation.stop_snapshots();
    group.restart(&others);
    note(format_args!("Each replica serves only the snapshot from which it has started"));
    group
}

/// A member that has truncated its log and lost its snapshots must either refuse to start, or get
/// the missing state from its peers.
pub(crate) fn lost_snapshot_skips_no_entries(setup: Setup<'_>) -> Group {
    let Started { mut group, leader, .. } = start_compacting(setup);
    let nodes = group.nodes.clone();
    commit_many(&mut group, &nodes);
    group.inject(&Fault::Crash(leader));

    if group.simulation.starts_without_snapshot(leader) {
        if nodes.len() == 1 {
            let details = "The only member has truncated its log and lost its snapshots, so its \
                           first entries are gone. `recover` must then return an error.";
            let call = observe(|observer| observer.contract.call);
            Failure::new(rules::ORDER, details).with_calls([call]).raise();
        }
        note(format_args!("{leader} loses its snapshots, and `recover` does not refuse that"));
        group.simulation.lose_snapshots(leader);
    }
    group
}

// Stage 7: random faults.

pub(crate) fn survives_random_faults(mut setup: Setup<'_>) -> Group {
    let seed = setup.plan.seed;
    let nodes = setup.nodes();
    let Setup { rng, params, plan, .. } = &mut setup;
    *plan = with_drift(FaultPlan::random(seed, &nodes, FAULT_PHASE));
    if rng.chance(350) {
        add_leader_churn(seed, &nodes, plan);
    }

    // Most runs take snapshots. These travel in chunks, take a while to write, and may fail.
    if rng.chance(850) {
        params.snapshot_bytes = FREQUENT_SNAPSHOTS << rng.below(7);
    }
    params.chunk_bytes = 8 << rng.below(4);
    params.max_write_time = Duration::from_millis(1 << rng.below(8));
    if rng.chance(200) {
        params.write_failure_rate = 1 << rng.below(8);
    }

    let max_pause = Duration::from_millis(4 << rng.below(4));
    let profile = plan.profile.clone();
    let mut faults = plan.faults.clone().into_iter().peekable();
    let mut group = setup.start();
    note(format_args!(
        "Of 1000 messages, {} are lost and {} duplicated; delays reach {:?}, and syncs {:?}",
        profile.loss, profile.duplication, profile.delay.max, profile.sync_latency.max
    ));

    while group.simulation.now() < Time::ZERO.plus(FAULT_PHASE) {
        let pause = group.rng.between(Duration::ZERO, max_pause);
        let next_request = group.after(pause);
        while let Some((at, fault)) = faults.next_if(|(at, _)| *at <= next_request) {
            while group.step(at).is_some() {}
            group.inject(&fault);
        }
        while group.step(next_request).is_some() {}

        let padded = Operation::Command(group.rng.below(600) as usize);
        let operations = [COMMAND, COMMAND, COMMAND, padded, Operation::Read, Operation::LocalRead];
        let operation = group.rng.pick(&operations);
        let server = group.rng.pick(&nodes);
        group.submit(server, operation);
    }
    group
}
