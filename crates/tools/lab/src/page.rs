//! Assembles the page: a short document that names the player's files, and holds its data.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::{Script, session::Violation};

macro_rules! files {
    ($($path:literal),*) => { [$(($path, include_str!(concat!("../../", $path)))),*] };
}

/// The player's files by their paths in `crates/tools`, in the order in which the page loads them.
pub(crate) const FILES: [(&str, &str); 7] = files![
    "history-checker/src/timeline/theme.css",
    "lab/page/lab.css",
    "lab/page/layout.js",
    "lab/page/stage.js",
    "lab/page/panels.js",
    "lab/page/timeline.js",
    "lab/page/player.js"
];

/// Where a page finds the player.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assets {
    /// In the page itself.
    Inline,
    /// In `../../crates/tools`, as seen from `docs/lab`.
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
    // Most nodes and messages are the same in many frames, which therefore refer to them by number.
    let mut parts = Vec::new();
    let mut numbers = BTreeMap::new();
    let mut share = |part: &mut Value| {
        *part = json!(*numbers.entry(part.to_string()).or_insert_with_key(|text| {
            parts.push(text.clone());
            parts.len() - 1
        }));
    };
    for frame in &mut frames {
        // Without a server, nothing but the notable messages can be looked at.
        if let Some(pending) = frame["pending"].as_array_mut() {
            pending.retain(|event| event["message"]["is_routine"] == false);
        }
        for list in ["nodes", "clients", "pending"] {
            frame[list].as_array_mut().into_iter().flatten().for_each(&mut share);
        }
        share(&mut frame["event"]["rule"]);
        frame
            .as_object_mut()
            .into_iter()
            .for_each(|it: &mut Map<_, _>| it.retain(|_, v| !v.is_null()));
    }
    let frames = frames.iter().map(Value::to_string).collect::<Vec<_>>().join(",\n");
    let is_alone = assets == Assets::Inline;
    let mutant = &run["mutant"];
    let links = &run["links"];
    let parts = parts.join(",\n");
    let head = json!({ "title": title, "mutant": mutant, "links": links, "is_alone": is_alone });
    let data = format!("{{\"run\": {head},\n\"parts\": [\n{parts}],\n\"frames\": [\n{frames}]}}");
    document(&data, assets)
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
            format!("<link rel=\"stylesheet\" href=\"../../crates/tools/{path}\">\n")
        }
        (Assets::Linked, false) => format!("<script src=\"../../crates/tools/{path}\"></script>\n"),
    };
    // No value can end the element that holds the data.
    let data = data.replace('<', "\\u003c");
    let files = FILES.map(tag).concat();
    format!(include_str!("../page/document.html"), data = data, files = files)
}
