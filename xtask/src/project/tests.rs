//! Verdicts on a shell script that answers like a judge, and the crates that the command creates.

use std::{env, fs, os::unix::fs::PermissionsExt};

use clap::Parser;
use serde_json::{Value, json};

use super::*;
use crate::{
    project_table::MY_PROJECTS,
    tree::{read_tree, write_tree},
};

/// What the judge does for each test. `$2` is the seed.
const TESTS: &str = r#"
    passes) echo 'the design prints'; echo "fingerprint $2" ;;
    fails_from_seed_2)
        test $2 -lt 2 && echo fingerprint && exit
        test $2 = 2 && sleep 1
        printf "Broken rule: seed $2 of $DESIGN.\n  why\n"; exit 1 ;;
    prints_much)
        echo 'Broken rule: not this one.'; yes | head -c 5000000
        printf 'no newline''Broken rule: this one.\n'; printf '%01000d\n' 0; seq 1000; exit 1 ;;
    exits_early) exit 0 ;;
    aborts) seq 100 >&2; echo 'has overflowed its stack' >&2; kill -ABRT $$ ;;
    spins) while :; do :; done ;;
    blocks) sleep 1000 ;;
"#;

/// The settings of a verdict on the script.
#[derive(Default)]
struct Settings {
    stage: Option<usize>,
    unwritten: Vec<&'static str>,
    timeout: Option<Duration>,
}

/// Judges the `(stage, test)`s with six seeds each, and returns the verdict as JSON.
fn verdict(tests: &[(&str, &str)], settings: &Settings) -> Result<Value> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("judge");
    let list: String = tests.iter().map(|(stage, test)| format!("{stage}\t{test}\t6\n")).collect();
    let script = format!("#!/bin/sh\ncase $1 in\n--list) printf '{list}' ;;{TESTS}esac\n");
    // Linux runs no file that is open for writing, and another test's new process could inherit it.
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf %s "$1" >"$0""#]).arg(&path).arg(script);
    crate::process::stdout(&mut write)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;

    let judge = Judge {
        path,
        design: Some("solution".into()),
        invocation: "xtask".into(),
        cpu_limit: Duration::from_secs(1),
        timeout: settings.timeout.unwrap_or(Duration::from_secs(600)),
    };
    let mut report = Report::new("transactions", Format::Json);
    verdict::run_stages(&judge, settings.stage, &settings.unwritten, &mut report)?;
    Ok(serde_json::to_value(report)?)
}

/// Returns the failure of a project that has only `test`.
fn failure(test: &str) -> Result<Value> {
    let found = verdict(&[("a", test)], &Settings::default())?;
    assert_eq!(found["verdict"], "wrong");
    Ok(found["stages"][0]["tests"][0].clone())
}

#[test]
fn design_that_passes_all_stages_is_correct() -> Result<()> {
    let found =
        verdict(&[("a", "passes"), ("a", "passes"), ("b", "passes")], &Settings::default())?;
    assert_eq!([&found["verdict"], &found["reason"]], ["correct", "3 of 3 tests pass"]);
    Ok(())
}

#[test]
fn lowest_seed_of_the_first_failed_test_is_reported_although_it_ends_last() -> Result<()> {
    let tests = [("a", "passes"), ("b", "fails_from_seed_2"), ("b", "blocks"), ("c", "blocks")];
    let found = verdict(&tests, &Settings::default())?;

    let counts = [0, 1, 2]
        .map(|stage| ["passed", "failed", "not_run"].map(|count| &found["stages"][stage][count]));
    assert_eq!(json!(counts), json!([[1, 0, 0], [0, 1, 1], [0, 0, 1]]));
    assert_eq!(found["verdict"], "wrong");

    let failure = &found["stages"][1]["tests"][0];
    assert_eq!([&failure["rule"], &failure["message"]], ["seed 2 of solution.", "  why"]);
    assert_eq!(failure["replay"], "xtask --replay fails_from_seed_2 --seed 2");
    Ok(())
}

#[test]
fn one_stage_never_makes_a_design_correct() -> Result<()> {
    let tests = [("a", "aborts"), ("b", "passes")];
    let only = |stage| verdict(&tests, &Settings { stage: Some(stage), ..Settings::default() });

    let found = only(2)?;
    assert_eq!(found["verdict"], "incomplete");
    assert_eq!(found["reason"], "stage 2 passes, and the other stages have not run");
    assert_eq!(only(1)?["verdict"], "wrong");
    assert!(only(0).is_err() && only(3).is_err());
    Ok(())
}

#[test]
fn output_of_the_design_neither_hides_the_explanation_nor_fills_the_screen() -> Result<()> {
    let failure = failure("prints_much")?;
    assert_eq!(failure["rule"], "this one.");
    let message = failure["message"].as_str().unwrap();
    assert_eq!(message.lines().count(), 44);
    assert!(message.len() < 500, "{message}");
    Ok(())
}

#[test]
fn run_that_ends_without_the_judges_answer_fails_with_a_reason() -> Result<()> {
    assert_eq!(failure("exits_early")?["rule"], "a design never ends its process.");
    assert_eq!(failure("spins")?["rule"], "a run needs at most 1s of CPU time.");

    let aborted = failure("aborts")?;
    let message = aborted["message"].as_str().unwrap();
    assert!(message.contains("SIGABRT") && message.ends_with("overflowed its stack"), "{message}");
    assert!(message.lines().count() < 10, "{message}");
    Ok(())
}

#[test]
fn run_that_blocks_fails_but_is_neither_wrong_nor_correct() -> Result<()> {
    let settings = Settings { timeout: Some(Duration::from_secs(3)), ..Settings::default() };
    let found = verdict(&[("a", "blocks"), ("b", "passes")], &settings)?;
    assert_eq!(found["verdict"], "incomplete");
    assert_eq!(found["stages"][0]["tests"][0]["doubt"], "timed_out");
    assert_eq!(found["stages"][1]["not_run"], 1);
    Ok(())
}

#[test]
fn failure_above_an_unwritten_layer_is_not_blamed_on_the_design() -> Result<()> {
    let settings = Settings { unwritten: vec!["paxos"], ..Settings::default() };
    let found = verdict(&[("a", "aborts")], &settings)?;
    assert_eq!(found["verdict"], "incomplete");
    assert!(found["reason"].to_string().contains("xtask exercise paxos"), "{}", found["reason"]);
    assert_eq!(verdict(&[("a", "passes")], &settings)?["verdict"], "correct");
    Ok(())
}

#[test]
fn judge_without_tests_gives_no_verdict() {
    assert!(verdict(&[], &Settings::default()).is_err());
}

/// Parses the arguments that follow `cargo xtask project`.
fn options(arguments: &str) -> Result<Options> {
    let words = ["xtask", "project"].into_iter().chain(arguments.split(' '));
    match crate::Command::try_parse_from(words)? {
        crate::Command::Project(options) => Ok(options),
        other => panic!("{other:?} is another command"),
    }
}

#[test]
fn option_of_another_action_is_refused() {
    for valid in ["--test --stage 1 --json", "--replay a --seed 1 --trace", "--run -- demo --help"]
    {
        assert!(options(&format!("consensus --design synod {valid}")).is_ok(), "{valid}");
    }
    for invalid in ["--json", "--run --json", "--test --seed 1", "--replay a", "--design synod"] {
        assert!(options(&format!("consensus {invalid}")).is_err(), "{invalid}");
    }
}

/// Copies the repository to `root`. The copy lacks `my-projects`, like all that git ignores.
fn copy_of_repository(root: PathBuf) -> Result<Workspace> {
    let original = Workspace::containing(&env::current_dir()?)?;
    write_tree(&root, &read_tree(&original)?)?;
    Ok(Workspace { root, target: original.target })
}

#[test]
fn each_project_is_created_once_and_changes_no_other_file() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let workspace = copy_of_repository(folder.path().to_owned())?;
    let before = read_tree(&workspace)?;

    for project in &PROJECTS {
        let source = workspace.root.join(project.my_folder()).join("src/lib.rs");
        begin(&workspace, project)?;
        assert_eq!(fs::read(&source)?, before[&project.starter()]);
        assert!(before.contains_key(&project.page()), "{} has no page", project.name);

        fs::write(&source, "mine")?;
        begin(&workspace, project)?;
        assert!(create::create(&workspace, project).is_err());
        assert_eq!(fs::read_to_string(&source)?, "mine");
    }
    assert!(read_tree(&workspace)? == before);
    Ok(())
}

#[test]
fn consensus_crate_of_0_1_is_told_the_lines_of_a_new_crate() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let workspace = copy_of_repository(folder.path().to_owned())?;
    let project = PROJECTS.iter().find(|project| project.name == "consensus").unwrap();
    create::create(&workspace, project)?;
    build_mine(&workspace, project, Binary::Judge)?;

    let mine = workspace.root.join(project.my_folder());
    let judge = mine.join("src/bin/judge.rs");
    fs::write(&judge, fs::read_to_string(&judge)?.replace("consensus_suite", "layer_suites"))?;
    let error = build_mine(&workspace, project, Binary::Judge).unwrap_err().to_string();

    let manifest = fs::read_to_string(mine.join("Cargo.toml"))?;
    let dependency = manifest.lines().find(|line| line.starts_with("consensus-suite")).unwrap();
    assert!(error.ends_with(dependency), "{error}");
    Ok(())
}

#[test]
#[ignore = "long"]
fn created_starter_compiles_and_fails_the_first_stage() -> Result<()> {
    // The copy always has the same path, so a second run builds only the starter again.
    let target = Workspace::containing(&env::current_dir()?)?.target;
    let workspace = copy_of_repository(target.join("project-test"))?;
    let _ = fs::remove_dir_all(workspace.root.join(MY_PROJECTS));
    let project = PROJECTS.iter().find(|project| project.name == "replicated-store").unwrap();
    let options = options("replicated-store --test --json")?;
    begin(&workspace, project)?;
    // The starter fails at once, so optimizing Synod's crates for it would only take minutes.
    let manifest = workspace.root.join(project.my_folder()).join("Cargo.toml");
    fs::write(&manifest, fs::read_to_string(&manifest)?.replace("opt-level = 1", "opt-level = 0"))?;

    let found = serde_json::to_value(test(&workspace, project, &options)?)?;
    assert_eq!(found["verdict"], "wrong", "{found}");
    assert_eq!(found["stages"][0]["failed"], 1);

    fs::write(workspace.root.join(project.my_folder()).join("src/lib.rs"), "no Rust")?;
    let report = test(&workspace, project, &options)?;
    assert_eq!(report.verdict, Verdict::Incomplete);
    assert_eq!(report.reason, "the build of my-replicated-store has failed");
    Ok(())
}
