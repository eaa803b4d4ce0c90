//! The sessions that the documentation shows are ones that happen.

use std::path::Path;

use crate::tool::{SYNOD, program, stderr, stdout, tempdir};

const END: &str = "<!-- end -->";

/// What stands in a file of the repository, from the mark of a session to its end.
fn session(file: &str, name: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
    let text = std::fs::read_to_string(path).expect("the file is there");
    let begin = format!("<!-- session: {name} -->");
    let block = text.split(&begin).nth(1).and_then(|rest| rest.split(END).next());
    let block = block.unwrap_or_else(|| panic!("{file} has no session {name:?}"));
    let lines = block.lines().filter(|line| !line.starts_with("```") && !line.is_empty());
    lines.map(str::to_owned).collect()
}

/// Whoever pastes the session `name` of the README into a shell hears this, and this from those who
/// run behind it. What the session names as `places` are free addresses.
fn pasted(name: &str, places: &[&str]) -> (String, String) {
    let lines = session("README.md", name);
    let named = |place: &&str| lines.iter().any(|line| line.contains(place));
    assert!(places.iter().all(named), "{lines:?}");
    let (out, err, well) = run(&lines, places);
    assert!(well, "{err}\n{out}");
    (out, err)
}

/// Runs these lines in a shell, in a directory of their own, and ends what runs behind them.
fn run(lines: &[String], places: &[&str]) -> (String, String, bool) {
    let dir = tempdir();
    let count = u16::try_from(places.len()).expect("a few");
    let free = synod::processes::free_addresses(1..=count).expect("ports");
    let mut commands = lines.join("\n");
    for (place, addr) in places.iter().zip(free.0.values()) {
        commands = commands.replace(place, addr.as_str());
    }
    // Whatever happens, what runs behind the commands is ended before the shell is.
    let script = format!("trap 'kill $(jobs -p); wait' EXIT\nset -e\n{commands}\n");
    let bin = Path::new(SYNOD).parent().expect("a directory");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = program("bash");
    shell.args(["-c", &script]).current_dir(dir.path());
    shell.env("PATH", format!("{}:{path}", bin.display()));
    let output = shell.output().expect("there is bash");
    (stdout(&output), stderr(&output), output.status.success())
}

/// Whoever pastes these lines into a shell has a pair that works.
#[test]
fn the_commands_for_a_pair_can_be_pasted() {
    let (out, err) = pasted("pair", &["127.0.0.1:7100"]);
    let told: Vec<&str> = out.lines().collect();
    assert_eq!(told[..2], ["data/view", "good morning, all"], "{err}");
    assert!(told[2].contains("node ") && told[2].contains(" is primary"), "{out}");
}

/// The same for groups that share a map.
#[test]
fn the_commands_for_shards_can_be_pasted() {
    let (out, err) = pasted("shards", &["127.0.0.1:7301", "127.0.0.1:7311"]);
    let told: Vec<&str> = out.lines().collect();
    assert!(told.iter().filter(|line| **line == "good morning").count() == 1, "{out}\n{err}");
    assert!(told.iter().any(|line| line.contains("healthy")), "{out}\n{err}");
}

/// The same for locks.
#[test]
fn the_commands_for_locks_can_be_pasted() {
    let (out, err) = pasted("locks", &["127.0.0.1:7200"]);
    assert!(
        out.starts_with("printing with token 1\nthe printer is busy\nlocks: 1,"),
        "{out}\n{err}"
    );
}
