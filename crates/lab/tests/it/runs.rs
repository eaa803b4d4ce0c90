//! The guided and the saved runs, which are golden scripts, and the pages in `docs/lab`.

use std::{fs, path::Path};

use lab::{Assets, Run, Script};
use serde_json::json;
use testkit::simulation::present::rules;

/// Asserts that a script keeps all invariants, and then that it has its recorded output.
pub(crate) fn check_script(path: &str) {
    let text = fs::read_to_string(path).unwrap();
    let frames = Run::default().execute(&text).unwrap_or_else(|error| panic!("{path}: {error:#}"));
    if let Some(violation) = frames.iter().find_map(|frame| frame.violation.as_ref()) {
        panic!("{}\nin {path}", violation.message);
    }
    goldenscript::run(&mut Run::default(), path).unwrap();
}

fn check_folder(folder: &str) -> Vec<Script> {
    let scripts = Script::read_all(Path::new(folder)).unwrap();
    assert!(!scripts.is_empty());
    scripts.iter().for_each(|script| check_script(&format!("{folder}/{}.txt", script.name)));
    scripts
}

#[test]
fn saved_runs_match() {
    check_folder("tests/scripts");
}

#[test]
fn guided_runs_match_and_ask_questions() {
    let scripts = check_folder("runs");
    assert!(scripts.iter().all(|script| script.text.contains("\nask ")));
    for (layer, _) in lab::LAYERS {
        assert!(scripts.iter().any(|it| it.text.contains(&format!("\nstart {layer}"))), "{layer}");
    }
}

#[test]
fn exported_pages_are_current_and_listed() {
    let guide = fs::read_to_string("../../docs/lab.md").unwrap();
    for Script { name, title, text } in Script::read_all(Path::new("runs")).unwrap() {
        let frames = Run::default().execute(&text).unwrap();
        let page = lab::export(&title, json!({ "frames": frames }), Assets::Linked);
        let path = format!("../../docs/lab/{name}.html");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(&path, &page).unwrap();
        }
        let is_current = fs::read_to_string(&path).is_ok_and(|old| old == page);
        assert!(is_current, "{path} is outdated; run `cargo xtask golden exported_pages`");
        assert!(guide.contains(&format!("(lab/{name}.html)")), "docs/lab.md lacks {name}");
    }
}

#[test]
fn each_rule_names_a_file_that_exists() {
    for rule in rules::ALL {
        assert!(Path::new("..").join(rule.file).is_file(), "{rule:?}");
    }
}
