//! What a failing test prints. The ignored tests fail on purpose, in a process of their own.

use std::{env, hash::Hash};

/// A sum that grows by 1 or 3.
struct Sum {
    value: u8,
    panics_at: Option<u8>,
}

impl simulator::Model for Sum {
    type Action = u8;

    fn actions(&self) -> Vec<u8> {
        vec![1, 3]
    }

    fn successor(&self, step: &u8) -> Self {
        simulator::event!("from {}", self.value);
        assert_ne!(Some(self.value + step), self.panics_at);
        Self { value: self.value + step, ..*self }
    }

    fn key(&self) -> impl Hash {
        self.value
    }
}

#[test]
#[ignore = "a part of the next test"]
fn search_fails_at_four() {
    let Ok(way) = env::var("SYNOD_TRACE") else { return };
    let start = Sum { value: 0, panics_at: (way == "panic").then_some(4) };
    simulator::explore(start, 9, |sum| if sum.value == 4 { Err("four".into()) } else { Ok(()) });
}

#[test]
fn failed_search_prints_only_a_shortest_path() {
    for way in ["error", "panic"] {
        let simulator::TestRun { has_passed, printed } =
            simulator::run_test("traces::search_fails_at_four", "SYNOD_TRACE", way);
        let events: Vec<_> = printed.lines().filter_map(|line| line.strip_prefix("| ")).collect();
        assert_eq!((has_passed, events), (false, vec!["1", "from 0", "3", "from 1"]), "{way}");
    }
}

#[test]
#[ignore = "a part of the next test"]
fn choice_differs() {
    let is_child = env::var("SYNOD_OTHER_CHOICES").or(env::var("MUST_FAIL")).is_ok();
    simulator::assert_choice(!is_child, "ties go left");
}

#[test]
fn only_a_verdict_tolerates_another_choice() {
    let run = |variable| simulator::run_test("traces::choice_differs", variable, "1");
    let simulator::TestRun { has_passed, printed } = run("SYNOD_OTHER_CHOICES");
    assert!(has_passed && printed.contains("differs: in Synod, ties go left\n"), "{printed}");
    assert!(!run("MUST_FAIL").has_passed);
}
