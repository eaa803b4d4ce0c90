//! What a stage prints, made short.

/// A longer run of one character is printed as `x*COUNT`.
const MAX_RUN_LENGTH: usize = 32;

/// Shortens the `Debug` output of messages and records.
pub fn abbreviate(text: &str) -> String {
    let mut text = text.replace("-> n0  ", "-> service  ");
    for (long, short) in [
        ("Forward(Forward { ", "Forward { "),
        ("Forwarded(Ok(Forwarded { ", "Forwarded { "),
        ("Forwarded(Err(", "refused: "),
        ("n0 saves Service(", "service saves "),
        ("puts out Server(Adopted(", "adopts "),
        ("puts out Server(", "puts out "),
        ("saves Server(", "saves "),
        ("answers Client(Ok(", "answers "),
        ("answers Client(Err(", "refuses: "),
        ("SessionId(", "("),
        ("RequestNo(", "("),
        ("Seq(", "("),
        ("(b\"", "(\""),
        (" b\"", " \""),
    ] {
        text = text.replace(long, short);
    }
    // Show consecutive retries once.
    let mut lines: Vec<&str> = text.lines().collect();
    lines.dedup();
    let lines = lines.into_iter().map(|line| {
        let mut line = line.to_owned();
        // Drop the parentheses around numbers.
        while let Some(at) = line.find('(')
            && let Some(end) = line[at..].find(')')
            && line[at + 1..at + end].chars().all(|c| c.is_ascii_digit())
        {
            let gap = if line[..at].ends_with(char::is_alphabetic) { " " } else { "" };
            line.replace_range(at + end..=at + end, "");
            line.replace_range(at..=at, gap);
        }
        while let Some(run) = find_long_run(&line) {
            let (letter, length) = (line[run.clone()].chars().next(), run.len());
            line.replace_range(run, &format!("{}*{length}", letter.unwrap_or(' ')));
        }
        // Drop the closing parentheses of the wrappers that were removed above.
        let lost = line.strip_suffix("   LOST").map(str::len);
        let tail = lost.map_or(String::new(), |at| line.split_off(at));
        while line.ends_with(')') && line.matches(')').count() > line.matches('(').count() {
            line.pop();
        }
        format!("{line}{tail}\n")
    });
    lines.collect()
}

/// Finds the first run of one letter or digit that exceeds `MAX_RUN_LENGTH`.
fn find_long_run(line: &str) -> Option<std::ops::Range<usize>> {
    let bytes = line.as_bytes();
    let mut from = 0;
    for at in 1..=bytes.len() {
        if at < bytes.len() && bytes[at] == bytes[from] {
            continue;
        }
        if at - from > MAX_RUN_LENGTH && bytes[from].is_ascii_alphanumeric() {
            return Some(from..at);
        }
        from = at;
    }
    None
}
