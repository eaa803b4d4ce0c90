//! Assembles the page: a short document that names the player's files, and holds its data.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::{Script, session::Violation};

macro_rules! files {
    ($($path:literal),*) => { [$(($path, include_str!(concat!("../../../", $path)))),*] };
}

/// The player's files by their paths in `crates`, in the order in which the page loads them.
pub(crate) const FILES: [(&str, &str); 7] = files![
    "tools/history-checker/src/timeline/theme.css",
    "tools/lab/page/lab.css",
    "tools/lab/page/layout.js",
    "tools/lab/page/stage.js",
    "tools/lab/page/panels.js",
    "tools/lab/page/timeline.js",
    "tools/lab/page/player.js"
];

/// Where a page finds the player.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assets {
    /// In the page itself.
    Inline,
    /// In `../../crates`, as seen from `docs/lab`.
    Linked,
}

/// Returns a page that plays without a server. `run` has the `frames` of a run or of a recording,
/// and may have a `mutant` and `links`.
#[must_use]
pub fn export(title: &str, mut run: Value, assets: Assets) -> String {
    let Value::Array(mut frames) = run["frames"].take() else { return String::new() };
    if let (Some(failure), Some(last)) = (run["failure"].as_str(), frames.last_mut()) {
        last["violation"] = json!(Violation::new(failure.to_owned()));
    }

    let mut shared = SharedParts::default();
    for frame in &mut frames {
        shorten(frame, &mut shared);
    }

    let head = json!({
        "title": title,
        "mutant": run["mutant"],
        "links": run["links"],
        "is_alone": assets == Assets::Inline,
    });
    let parts = shared.texts.join(",\n");
    let frames = frames.iter().map(Value::to_string).collect::<Vec<_>>().join(",\n");
    let data = format!("{{\"run\": {head},\n\"parts\": [\n{parts}],\n\"frames\": [\n{frames}]}}");
    document(&data, assets)
}

/// The parts to which frames refer by number. Most nodes and messages are the same in many frames.
#[derive(Default)]
struct SharedParts {
    /// The JSON text of each part.
    texts: Vec<String>,
    numbers: BTreeMap<String, usize>,
}

impl SharedParts {
    /// Replaces `part` by its number.
    fn share(&mut self, part: &mut Value) {
        let number = self.numbers.entry(part.to_string()).or_insert_with_key(|text| {
            self.texts.push(text.clone());
            self.texts.len() - 1
        });
        *part = json!(*number);
    }
}

/// Removes from `frame` what an exported page does not need, and moves its parts to `shared`.
fn shorten(frame: &mut Value, shared: &mut SharedParts) {
    // Without a server, nothing but the notable messages can be looked at.
    if let Some(pending) = frame["pending"].as_array_mut() {
        pending.retain(|event| event["message"]["is_routine"] == false);
    }

    for list in ["nodes", "clients", "pending"] {
        if let Some(parts) = frame[list].as_array_mut() {
            for part in parts {
                shared.share(part);
            }
        }
    }
    shared.share(&mut frame["event"]["rule"]);

    if let Some(fields) = frame.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

/// Returns the page in `docs/lab` for a script and its `run`. It links to the chapter and the next run.
#[must_use]
pub fn export_guided(script: &Script, mut run: Value) -> String {
    run["links"] = json!({ "chapter": script.chapter, "next": script.next });
    export(&script.title, run, Assets::Linked)
}

/// Returns the page in `docs/lab/broken` for a script, and for its `run` with the mutant.
///
/// The page names the mutant but lacks its diff, which any edit of that file would make outdated.
#[must_use]
pub fn export_broken(script: &Script, mut run: Value) -> String {
    run["mutant"] = json!({ "name": script.name });
    export_guided(script, run).replacen("<body>", "<base href=\"../\">\n<body>", 1)
}

/// Returns a page with `data`, which is JSON.
pub(crate) fn document(data: &str, assets: Assets) -> String {
    let tag = |(path, text): (&str, &str)| match (assets, path.ends_with(".css")) {
        (Assets::Inline, true) => format!("<style>\n{text}</style>\n"),
        (Assets::Inline, false) => format!("<script>\n{text}</script>\n"),
        (Assets::Linked, true) => {
            format!("<link rel=\"stylesheet\" href=\"../../crates/{path}\">\n")
        }
        (Assets::Linked, false) => format!("<script src=\"../../crates/{path}\"></script>\n"),
    };

    // No value can end the element that holds the data.
    let data = data.replace('<', "\\u003c");
    let files = FILES.map(tag).concat();
    format!(include_str!("../page/document.html"), data = data, files = files)
}
