//! The tests of the suite, from the simplest to the hardest.

use crate::{
    competing_leaders,
    group::{Group, Setup, Stage},
    scenarios,
};

pub(crate) struct Test {
    pub(crate) stage: Stage,
    pub(crate) name: &'static str,
    /// The smallest group that the test needs.
    min_size: u16,
    seeds_per_size: u64,
    /// Starts a group and injects the faults.
    pub(crate) run: fn(Setup<'_>) -> Group,
}

impl Test {
    /// Returns the number of seeds with which the test covers those of the `sizes` that it can use.
    pub(crate) fn seeds(&self, sizes: &[u16]) -> u64 {
        self.seeds_per_size * self.usable(sizes).len() as u64
    }

    /// Returns the size of the group for this seed. The sizes take turns.
    pub(crate) fn size(&self, sizes: &[u16], seed: u64) -> u16 {
        let usable = self.usable(sizes);
        usable[(seed % usable.len() as u64) as usize]
    }

    fn usable(&self, sizes: &[u16]) -> Vec<u16> {
        sizes.iter().copied().filter(|size| *size >= self.min_size).collect()
    }
}

pub(crate) const TESTS: &[Test] = &[
    Test {
        stage: Stage::Elect,
        name: "elects_a_leader_and_keeps_it",
        min_size: 1,
        seeds_per_size: 3,
        run: scenarios::elects_a_leader_and_keeps_it,
    },
    Test {
        stage: Stage::Elect,
        name: "replaces_a_leader_that_is_cut_off",
        min_size: 3,
        seeds_per_size: 3,
        run: scenarios::replaces_a_leader_that_is_cut_off,
    },
    Test {
        stage: Stage::Elect,
        name: "minority_elects_no_leader",
        min_size: 3,
        seeds_per_size: 2,
        run: scenarios::minority_elects_no_leader,
    },
    Test {
        stage: Stage::Elect,
        name: "two_candidates_do_not_both_win",
        min_size: 3,
        seeds_per_size: 4,
        run: scenarios::two_candidates_do_not_both_win,
    },
    Test {
        stage: Stage::Elect,
        name: "late_votes_make_no_second_leader",
        min_size: 3,
        seeds_per_size: 8,
        run: scenarios::late_votes_make_no_second_leader,
    },
    Test {
        stage: Stage::Elect,
        name: "elections_survive_held_back_messages",
        min_size: 3,
        seeds_per_size: 10,
        run: competing_leaders::run,
    },
    Test {
        stage: Stage::Replicate,
        name: "commits_through_every_member",
        min_size: 1,
        seeds_per_size: 2,
        run: scenarios::commits_through_every_member,
    },
    Test {
        stage: Stage::Replicate,
        name: "commits_concurrent_and_large_commands",
        min_size: 1,
        seeds_per_size: 2,
        run: scenarios::commits_concurrent_and_large_commands,
    },
    Test {
        stage: Stage::Replicate,
        name: "commits_despite_lost_messages",
        min_size: 3,
        seeds_per_size: 2,
        run: scenarios::commits_despite_lost_messages,
    },
    Test {
        stage: Stage::Replicate,
        name: "leader_that_is_cut_off_commits_nothing",
        min_size: 3,
        seeds_per_size: 3,
        run: scenarios::leader_that_is_cut_off_commits_nothing,
    },
    Test {
        stage: Stage::Replicate,
        name: "command_outlives_its_leader",
        min_size: 3,
        seeds_per_size: 3,
        run: scenarios::command_outlives_its_leader,
    },
    Test {
        stage: Stage::Replicate,
        name: "new_leader_has_all_committed_entries",
        min_size: 3,
        seeds_per_size: 8,
        run: scenarios::new_leader_has_all_committed_entries,
    },
    Test {
        stage: Stage::Restart,
        name: "entries_survive_a_power_cut_of_all",
        min_size: 1,
        seeds_per_size: 3,
        run: scenarios::entries_survive_a_power_cut_of_all,
    },
    Test {
        stage: Stage::Restart,
        name: "entries_survive_a_power_cut_of_followers",
        min_size: 3,
        seeds_per_size: 6,
        run: scenarios::entries_survive_a_power_cut_of_followers,
    },
    Test {
        stage: Stage::Restart,
        name: "votes_survive_a_power_cut",
        min_size: 3,
        seeds_per_size: 4,
        run: scenarios::votes_survive_a_power_cut,
    },
    Test {
        stage: Stage::CompetingLeaders,
        name: "late_requests_undo_no_entries",
        min_size: 3,
        seeds_per_size: 6,
        run: scenarios::late_requests_undo_no_entries,
    },
    Test {
        stage: Stage::CompetingLeaders,
        name: "replies_to_an_earlier_term_commit_nothing",
        min_size: 5,
        seeds_per_size: 8,
        run: scenarios::replies_to_an_earlier_term_commit_nothing,
    },
    Test {
        stage: Stage::CompetingLeaders,
        name: "replies_to_an_earlier_term_commit_no_old_entry",
        min_size: 5,
        seeds_per_size: 8,
        run: scenarios::replies_to_an_earlier_term_commit_no_old_entry,
    },
    Test {
        stage: Stage::CompetingLeaders,
        name: "entries_survive_alternating_leaders",
        min_size: 3,
        seeds_per_size: 4,
        run: scenarios::entries_survive_alternating_leaders,
    },
    Test {
        stage: Stage::CompetingLeaders,
        name: "entries_survive_competing_leaders",
        min_size: 3,
        seeds_per_size: 100,
        run: competing_leaders::run,
    },
    Test {
        stage: Stage::Reads,
        name: "reads_through_every_member",
        min_size: 1,
        seeds_per_size: 2,
        run: scenarios::reads_through_every_member,
    },
    Test {
        stage: Stage::Reads,
        name: "new_leader_reads_all_committed_entries",
        min_size: 1,
        seeds_per_size: 4,
        run: scenarios::new_leader_reads_all_committed_entries,
    },
    Test {
        stage: Stage::Reads,
        name: "deposed_leader_answers_no_read",
        min_size: 3,
        seeds_per_size: 4,
        run: scenarios::deposed_leader_answers_no_read,
    },
    Test {
        stage: Stage::Reads,
        name: "reads_survive_competing_leaders",
        min_size: 3,
        seeds_per_size: 100,
        run: competing_leaders::run,
    },
    Test {
        stage: Stage::Snapshots,
        name: "truncates_its_log",
        min_size: 1,
        seeds_per_size: 2,
        run: scenarios::truncates_its_log,
    },
    Test {
        stage: Stage::Snapshots,
        name: "lagging_member_gets_a_snapshot",
        min_size: 3,
        seeds_per_size: 3,
        run: scenarios::lagging_member_gets_a_snapshot,
    },
    Test {
        stage: Stage::Snapshots,
        name: "installation_survives_a_power_cut",
        min_size: 3,
        seeds_per_size: 4,
        run: scenarios::installation_survives_a_power_cut,
    },
    Test {
        stage: Stage::Snapshots,
        name: "offers_a_snapshot_from_just_before_a_crash",
        min_size: 3,
        seeds_per_size: 2,
        run: scenarios::offers_a_snapshot_from_just_before_a_crash,
    },
    Test {
        stage: Stage::Snapshots,
        name: "lost_snapshot_skips_no_entries",
        min_size: 1,
        seeds_per_size: 2,
        run: scenarios::lost_snapshot_skips_no_entries,
    },
    Test {
        stage: Stage::Snapshots,
        name: "snapshots_survive_competing_leaders",
        min_size: 3,
        seeds_per_size: 250,
        run: competing_leaders::run,
    },
    Test {
        stage: Stage::RandomFaults,
        name: "survives_random_faults",
        min_size: 1,
        seeds_per_size: 40,
        run: scenarios::survives_random_faults,
    },
];
