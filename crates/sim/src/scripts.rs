//! Runs the golden scripts of a crate.

use std::{fs, path::Path};

use goldenscript::Runner;

/// The maximum length of a script, in lines.
const MAX_LINES: usize = 120;

/// Runs each script in `folder`, relative to the crate, with a new runner. Returns the text of all
/// scripts.
///
/// # Panics
///
/// If a script's output differs from its file, or the script is too long or does not start with a
/// comment.
pub fn run_scripts<R: Runner>(folder: &str, runner: impl Fn() -> R) -> String {
    let mut all = String::new();
    for entry in fs::read_dir(Path::new(folder)).expect("the folder of scripts") {
        let path = entry.expect("an entry of the folder").path();
        println!("{}", path.display());
        goldenscript::run(&mut runner(), &path).expect("the script runs");
        let text = fs::read_to_string(&path).expect("a script");
        assert!(text.starts_with("# "), "a script must start with a comment that describes it");
        assert!(text.lines().count() <= MAX_LINES, "the script is too long");
        all += &text;
    }
    assert!(!all.is_empty(), "{folder} has no scripts");
    all
}
