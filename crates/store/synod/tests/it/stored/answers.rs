//! What a store answers after a start from a fixture, and the comparison with the answers of a release.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write,
    path::Path,
};

use serde_json::{Value, json};

use super::site::Site;
use crate::harness::{exit_code, json_lines, stdout};

/// The answers of a store, which must agree with those of a release. The default expects none.
#[derive(Default)]
pub(super) struct Answers {
    /// Each question with its answer, in the order of asking.
    given: Vec<(String, Value)>,
    /// The answers of the release to the questions that are not asked yet.
    expected: BTreeMap<String, Value>,
}

impl Answers {
    /// Expects the answers that a release has [saved](Self::save) in `path`.
    pub(super) fn expecting(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap();
        let expected =
            text.lines().map(|line| serde_json::from_str::<(String, Value)>(line).unwrap());
        Self { given: Vec::new(), expected: expected.collect() }
    }

    /// Adds an answer, and asserts that it is the expected one.
    pub(super) fn add(&mut self, question: &str, answer: Value) {
        let is_new = self.given.iter().all(|(asked, _)| asked != question);
        assert!(is_new, "`{question}` is asked twice");
        if let Some(released) = self.expected.remove(question) {
            let is_expected = includes(&answer, &released);
            assert!(
                is_expected,
                "`{question}` has changed\nreleased: {released}\n     now: {answer}"
            );
        }
        self.given.push((question.to_owned(), answer));
    }

    /// Runs a command, and adds its exit code and what it prints as JSON.
    pub(super) fn ask(&mut self, site: &Site, line: &str) {
        let output = site.run(&format!("-o json {line}"));
        self.add(line, json!({"exit": exit_code(&output), "prints": json_lines(&stdout(&output))}));
    }

    /// Runs a command whose output has fields that differ in each run, and adds only `fields`.
    pub(super) fn ask_for(&mut self, site: &Site, line: &str, fields: &[&str]) {
        let mut objects = json_lines(&site.run_ok(&format!("-o json {line}")));
        for object in &mut objects {
            object.as_object_mut().unwrap().retain(|name, _| fields.contains(&name.as_str()));
        }
        objects.retain(|object| *object != json!({}));
        self.add(line, objects.into());
    }

    /// Writes a new file with a line for each question.
    pub(super) fn save(&self, path: &Path) {
        let mut file = File::create_new(path).expect("answers are never replaced");
        for (question, answer) in &self.given {
            writeln!(file, "{}", json!([question, answer])).unwrap();
        }
    }

    pub(super) fn assert_all_were_asked(&self) {
        assert!(self.expected.is_empty(), "no longer asked: {:?}", self.expected.keys());
    }
}

/// Returns whether two values are equal, except for fields that a later release has added.
fn includes(answer: &Value, released: &Value) -> bool {
    match (answer, released) {
        (Value::Object(answer), Value::Object(released)) => released
            .iter()
            .all(|(name, field)| answer.get(name).is_some_and(|found| includes(found, field))),
        (Value::Array(answer), Value::Array(released)) => {
            answer.len() == released.len()
                && answer.iter().zip(released).all(|(found, item)| includes(found, item))
        }
        _ => answer == released,
    }
}

#[test]
fn answer_may_only_gain_fields() {
    let released = json!([{"key": "a", "version": "1"}]);
    assert!(includes(&json!([{"key": "a", "version": "1", "new": 0}]), &released));
    assert!(!includes(&json!([{"key": "a", "version": "2"}]), &released));
    assert!(!includes(&json!([{"key": "a"}]), &released));
    assert!(!includes(&json!([{"key": "a", "version": "1"}, {"key": "b"}]), &released));
}
