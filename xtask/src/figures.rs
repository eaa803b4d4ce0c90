//! `cargo xtask figures`: draws the figures of the book, most of them from runs that the tests execute.
//!
//! A page declares a [`Figure`] in a comment above its image. The tests fail if the figure's source
//! differs from what the code does, and `tidy` fails if the image differs from its source.

mod events;
mod histories;
mod messages;
mod run;
mod states;
mod svg;

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{
    Workspace,
    markdown::{Element, Page},
    tree::{Tree, read_tree, text},
};

/// The folder of the images. It has no other files.
const FOLDER: &str = "docs/figures/";

/// The TOML in a comment that begins with `<!-- figure`. It has a `source`, or else lists what to draw.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Figure {
    /// The path of a page of the lab, or of a golden script. A script needs no other field.
    source: String,
    /// The columns: a name such as `n1`, or a title with its members, such as `store: n1 n2`.
    lanes: Vec<String>,
    /// A part of the sentence of the first event to draw, or of the remark before that event.
    from: Option<String>,
    /// The same for the last event.
    to: Option<String>,
    /// Leaves out each row whose text contains one of these.
    hide: Vec<String>,
    /// The messages between the `lanes`, in the lines that [`events`] describes.
    events: String,
    histories: Vec<histories::History>,
    states: Vec<states::State>,
}

/// Writes all images. Returns false if one cannot be drawn.
pub(crate) fn run(workspace: &Workspace) -> Result<bool> {
    let (images, errors) = draw_all(&read_tree(workspace)?);
    fs::create_dir_all(workspace.root.join(FOLDER))?;
    for (path, image) in images {
        fs::write(workspace.root.join(&path), image).context(path)?;
    }
    for error in &errors {
        eprintln!("{error}");
    }
    Ok(errors.is_empty())
}

/// Finds the images that cannot be drawn, are outdated, or belong to no figure.
pub(crate) fn findings(tree: &Tree) -> Vec<String> {
    let (images, mut findings) = draw_all(tree);
    for (path, _) in images.iter().filter(|(path, image)| tree.get(*path) != Some(image)) {
        findings
            .push(format!("{path} is outdated; run `cargo xtask figures`, and reread its page"));
    }
    for path in tree.keys().filter(|path| path.starts_with(FOLDER) && !images.contains_key(*path)) {
        findings.push(format!("{path}: no page draws this figure"));
    }
    findings
}

/// Returns the images that the chapters declare, and an error for each that cannot be drawn.
fn draw_all(tree: &Tree) -> (Tree, Vec<String>) {
    let mut images = Tree::new();
    let mut errors = Vec::new();
    for page in tree.keys().filter(|path| path.starts_with("docs/layers/")) {
        let parsed = Page::parse(text(tree, page).unwrap_or_default());
        for comment in &parsed.elements {
            let settings = comment.comment().and_then(|text| text.strip_prefix("figure\n"));
            let Some(settings) = settings else { continue };

            let next = parsed.after(comment);
            let image = next.and_then(|next| parsed.within(&next.range).find_map(Element::link));
            let link = image.context("no image follows the comment of a figure");
            match link.and_then(|link| draw(settings, link.target, tree)) {
                Ok((path, image)) => {
                    images.insert(path, image.into_bytes());
                }
                Err(error) => errors.push(format!("{page}: {error:#}")),
            }
        }
    }
    (images, errors)
}

/// Returns the path and the image of a figure, from the TOML in its comment and its image's `link`.
fn draw(settings: &str, link: &str, tree: &Tree) -> Result<(String, String)> {
    let path = link.replacen("../", "docs/", 1);
    ensure!(Path::new(&path).parent() == Some(FOLDER.as_ref()), "{link} is not in {FOLDER}");

    let figure: Figure = toml::from_str(settings).context(path.clone())?;
    let image = image_of(&figure, tree).context(path.clone())?;
    Ok((path, image))
}

fn image_of(figure: &Figure, tree: &Tree) -> Result<String> {
    if !figure.events.is_empty() {
        return messages::draw(&events::rows(&figure.events)?, figure);
    }
    if !figure.histories.is_empty() {
        return histories::draw(&figure.histories);
    }
    if !figure.states.is_empty() {
        return Ok(states::draw(&figure.states));
    }

    let source = text(tree, &figure.source)?;
    if figure.source.ends_with(".html") {
        messages::draw(&run::rows(source, figure)?, figure)
    } else {
        Ok(states::draw(&states::of_script(source)?))
    }
}

#[cfg(test)]
mod tests;
