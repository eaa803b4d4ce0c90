//! Runs the commands under *Run it* in a chapter of the course, and checks their comments.
//!
//! A command must succeed, unless its comment is `# fails` or `# fails: TEXT`. Its output must contain the
//! `TEXT` of that comment or of `# prints TEXT`, as whole words.

use crate::manual::Manual;

/// Returns a line for the shell that runs `line`, and that fails unless the line's comment is true.
fn checked(line: &str) -> String {
    // In the test's shell `synod` is a function. A client in the background must replace the subshell
    // that runs the function, or `kill` would miss the client.
    if line.starts_with("synod ") && line.ends_with(" &") && !line.starts_with("synod serve") {
        return format!("exec {line}\n");
    }

    let Some((command, comment)) = line.split_once("  # ") else { return format!("{line}\n") };
    let (negation, text) = match comment.strip_prefix("prints ") {
        Some(text) => ("", text),
        None => {
            let text = comment.strip_prefix("fails").expect("a comment says what happens");
            ("!", text.trim_start_matches(": "))
        }
    };

    // The output is shown in any case, so that a failure of the test explains itself.
    let run = format!("{negation} {{ {command}; }} >output 2>&1 || {{ cat output; exit 1; }}");
    let search = if text.is_empty() { String::new() } else { format!("grep -qwF '{text}' output") };
    format!("{run}; cat output; {search}\n")
}

/// Runs the block in the text of a chapter. The block must start this many nodes.
#[track_caller]
pub(crate) fn run_chapter(chapter: &str, started_nodes: usize) {
    let (_, section) = chapter.split_once("\n## Run it\n").unwrap();
    let (_, rest) = section.split_once("```text\n").unwrap();
    let (block, _) = rest.split_once("```").unwrap();
    assert!(block.contains("kill -9"), "the chapter kills no node");

    let block: String = block.lines().map(checked).collect();
    Manual::new().run_block(&format!("\n{block}"), started_nodes);
}
