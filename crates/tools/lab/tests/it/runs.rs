//! The guided and the saved runs, which are golden scripts, and the pages in `docs/lab`.

use std::{fs, path::Path, sync::LazyLock};

use lab::{Frame, Run, Script};
use layer_simulations::present::rules;
use serde_json::{Value, json};

/// Asserts that a script keeps all invariants, and then that it has its recorded output.
pub(crate) fn check_script(path: &str) -> Vec<Frame> {
    let text = fs::read_to_string(path).unwrap();
    let frames = Run::default().execute(&text).unwrap_or_else(|error| panic!("{path}: {error:#}"));
    if let Some(violation) = frames.iter().find_map(|frame| frame.violation.as_ref()) {
        panic!("{}\nin {path}", violation.message);
    }
    goldenscript::run(&mut Run::default(), path).unwrap();
    frames
}

/// Returns the guided runs, and the runs with a broken rule.
pub(crate) fn course() -> (Vec<Script>, Vec<Script>) {
    Script::read_course(Path::new("../../..")).unwrap()
}

fn check_all(folder: &str, scripts: Vec<Script>) -> Vec<(Vec<Frame>, Script)> {
    assert!(!scripts.is_empty());
    scripts
        .into_iter()
        .map(|script| (check_script(&format!("{folder}/{}.txt", script.name)), script))
        .collect()
}

/// The guided runs, which are executed once for all tests of a process.
static GUIDED: LazyLock<Vec<(Vec<Frame>, Script)>> =
    LazyLock::new(|| check_all("runs", course().0));

#[test]
fn saved_runs_match() {
    check_all("tests/scripts", Script::read_all(Path::new("tests/scripts")).unwrap());
}

#[test]
fn guided_runs_match_and_ask_questions() {
    let scripts: Vec<_> = GUIDED.iter().map(|(_, script)| script).collect();
    assert!(scripts.iter().all(|script| script.text.contains("\nask ")));
    for (layer, _) in lab::LAYERS {
        assert!(
            scripts.iter().any(|script| script.text.contains(&format!("\nstart {layer}"))),
            "{layer}"
        );
    }
}

#[test]
fn neither_position_nor_length_gives_the_right_answer_away() {
    let guides =
        GUIDED.iter().flat_map(|(frames, _)| frames).filter_map(|frame| frame.guide.as_ref());
    let mut by_position = [0; 3];
    let mut by_length = [0; 3];
    for choices in guides.map(|guide| &guide.choices).filter(|choices| !choices.is_empty()) {
        assert_eq!(choices.len(), 3, "{choices:?}");
        let right = choices.iter().position(|choice| choice.reason.is_none()).unwrap();
        let shorter = choices.iter().filter(|choice| choice.text.len() < choices[right].text.len());
        by_position[right] += 1;
        by_length[shorter.count()] += 1;
    }
    for counts in [by_position, by_length] {
        let spread = counts.iter().max().unwrap() - counts.iter().min().unwrap();
        assert!(spread <= 2, "by position {by_position:?}, by length {by_length:?}");
    }
}

#[test]
fn exported_pages_are_current_and_listed() {
    let index = fs::read_to_string("../../../docs/lab/index.html").unwrap();
    for (frames, script @ Script { name, title, .. }) in &*GUIDED {
        let page = lab::export_guided(script, json!({ "frames": frames }));
        let path = format!("../../../docs/lab/{name}.html");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(&path, &page).unwrap();
        }
        let is_current = fs::read_to_string(&path).is_ok_and(|old| old == page);
        assert!(is_current, "{path} is outdated; run `cargo xtask golden exported_pages`");
        let link = format!("{name}.html\">{title}<");
        assert!(index.contains(&link), "docs/lab/index.html lacks {link}");
    }
}

#[test]
fn runs_and_index_follow_the_order_of_the_chapters() {
    let read = |path| fs::read_to_string(format!("../../../docs/{path}")).unwrap();
    let contents = read("README.md");
    let index = read("lab/index.html");
    let link = |run: &Script| format!("layers/{}.md", run.chapter.as_ref().expect(&run.name));
    let row_of = |text: &str, separator, part: String| {
        text.split(separator).skip(1).position(|row| row.contains(&part)).expect(&part)
    };
    let (guided, broken) = course();
    assert!(guided.is_sorted_by_key(|run| row_of(&contents, "\n|", link(run))));
    assert!(guided.is_sorted_by_key(|run| index.find(&run.name)));
    for run in guided.iter().chain(&broken) {
        let row = row_of(&index, "<tr>", format!("{}.html", run.name));
        assert_eq!(row, row_of(&index, "<tr>", link(run)), "{}", run.name);
    }
}

#[test]
fn each_rule_names_a_file_that_exists() {
    for rule in rules::ALL {
        assert!(Path::new("../..").join(rule.file).is_file(), "{rule:?}");
    }
}

/// Returns a node as the page gets it, at the first question of a guided run.
fn node_at_question(run: &str, id: u16) -> Value {
    let frames = check_script(&format!("runs/{run}.txt"));
    let asks = |frame: &&Frame| frame.guide.as_ref().is_some_and(|guide| !guide.choices.is_empty());
    json!(frames.iter().find(asks).unwrap().observation.nodes.iter().find(|node| node.id.0 == id))
}

#[test]
fn node_without_its_disk_shows_no_log_promise_or_state() {
    let node = node_at_question("20-replace", 3);
    assert_eq!(json!([node["log"], node["facts"], node["state"]]), json!([[], [], []]));
}

/// Returns the last `count` records of n1's log, after the first event whose sentence contains `text`.
fn records_after(frames: &[Frame], text: &str, count: usize) -> Vec<String> {
    let frame = frames.iter().find(|frame| frame.event.sentence.contains(text)).expect(text);
    let node = frame.observation.nodes.iter().find(|node| node.id.0 == 1).unwrap();
    let latest = &node.view.log[node.view.log.len().saturating_sub(count)..];
    latest.iter().map(|cell| format!("{}: {:?}", cell.text, cell.state)).collect()
}

#[test]
fn log_shows_group_commit_and_loses_only_its_unsynced_record() {
    let frames = check_script("runs/04-power-loss.txt");
    assert_eq!(
        records_after(&frames, "n1 finishes a sync and now has x = 1", 3),
        ["put x 1: Durable", "put y 2: Unsynced", "put z 3: Unsynced"]
    );
    assert_eq!(
        records_after(&frames, "n1 receives “put x 4”", 2),
        ["put z 3: Durable", "put x 4: Unsynced"]
    );

    let durable = ["put x 1: Durable", "put y 2: Durable", "put z 3: Durable"];
    for text in ["n1 finishes a sync and now has y = 2", "n1 loses power", "n1 is restarted"] {
        assert_eq!(records_after(&frames, text, 3), durable, "{text}");
    }
}

#[test]
fn server_without_its_disk_shows_no_records() {
    let frames = Run::default().execute("start pbservice durable=1\nlose-disk n1").unwrap();
    assert!(!records_after(&frames[..1], "", 1).is_empty());
    assert!(records_after(&frames[1..], "", 1).is_empty());
}

#[test]
fn crossing_transactions_show_who_holds_and_who_waits() {
    let [first, second] = [12, 23].map(|id| node_at_question("18-crossing-transactions", id));
    let lock =
        |name, holder, waiter| json!([{ "name": name, "holders": [holder], "waiters": [waiter] }]);
    assert_eq!(first["shards"][1]["locks"], lock("b", "T2.2", "T1.2"));
    assert_eq!(second["shards"][0]["locks"], lock("a", "T1.2", "T2.2"));
}
