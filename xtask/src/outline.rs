//! The order and the stages of a package's tests, read from their source.
//!
//! Tests run in source order, with each module at the place of its `mod` line. A comment directly
//! above a `mod` line is the title of a *stage*, which lasts until the next title.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use syn::{Item, spanned::Spanned};

use crate::rust;

/// A function at the top level of a test module.
#[derive(Debug)]
pub(crate) struct Function {
    /// The full name, as in `replica::agreement::vote_is_also_a_promise`.
    pub(crate) name: String,
    pub(crate) stage: String,
    pub(crate) file: String,
    /// The line, from 1, on which its comments and attributes begin.
    pub(crate) first_line: usize,
    pub(crate) last_line: usize,
}

/// Returns the functions of the test program in `root/folder`, in source order.
pub(crate) fn read(root: &Path, folder: &Path) -> Result<Vec<Function>> {
    let mut outline = Outline { root, stage: String::new(), functions: Vec::new() };
    outline.add_module(&folder.join("main.rs"), folder, "")?;
    Ok(outline.functions)
}

struct Outline<'a> {
    root: &'a Path,
    stage: String,
    functions: Vec<Function>,
}

impl Outline<'_> {
    /// Adds the module in `file`, whose children are in `folder`.
    fn add_module(&mut self, file: &Path, folder: &Path, prefix: &str) -> Result<()> {
        // A module with a `path` attribute is not found. Its tests, if any, run last.
        let text = fs::read_to_string(self.root.join(file)).unwrap_or_default();
        let syntax = rust::Source::parse(&text).context(file.display().to_string())?.syntax;

        for item in &syntax.items {
            match item {
                Item::Mod(module) if module.content.is_none() => {
                    let above = text.lines().take(module.span().start().line - 1).last();
                    if let Some(title) = above.and_then(|line| line.strip_prefix("// ")) {
                        self.stage = title.to_owned();
                    }
                    let name = module.ident.to_string();
                    let child = folder.join(&name);
                    self.add_module(
                        &child.with_extension("rs"),
                        &child,
                        &format!("{prefix}{name}::"),
                    )?;
                }
                Item::Fn(function) => {
                    let span = function.span();
                    let before = &text[..rust::whole_lines(&text, span).start];
                    self.functions.push(Function {
                        name: format!("{prefix}{}", function.sig.ident),
                        stage: self.stage.clone(),
                        file: file.display().to_string(),
                        first_line: before.matches('\n').count() + 1,
                        last_line: span.end().line,
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    #[test]
    fn functions_are_in_source_order_under_the_latest_title() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        fs::create_dir_all(root.path().join("it/z"))?;
        for (file, text) in [
            ("main.rs", "// First\nmod z;\n\n// Last\n#[cfg(unix)]\nmod a;\n"),
            ("z.rs", "fn y() {}\n// No title\n\npub mod inner;\n"),
            ("z/inner.rs", "#[tokio::test]\nasync fn x() {\n    fn local() {}\n}\n"),
            ("a.rs", "fn c() {}\nfn b() {}\n"),
        ] {
            fs::write(root.path().join("it").join(file), text)?;
        }

        let functions = super::read(root.path(), Path::new("it"))?;
        let lines = functions
            .iter()
            .map(|f| format!("{} {} {}:{}-{}", f.stage, f.name, f.file, f.first_line, f.last_line));
        let expected = [
            "First z::y it/z.rs:1-1",
            "First z::inner::x it/z/inner.rs:1-4",
            "Last a::c it/a.rs:1-1",
            "Last a::b it/a.rs:2-2",
        ];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
        Ok(())
    }

    #[test]
    fn function_is_found_with_any_visibility_but_not_in_a_string() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let text = "const A: &str = \"\nfn quoted() {}\n\";\npub(super) fn real() {}\n";
        fs::write(root.path().join("main.rs"), text)?;

        let functions = super::read(root.path(), Path::new(""))?;
        let names: Vec<_> = functions.iter().map(|function| &function.name).collect();
        assert_eq!(names, ["real"]);
        Ok(())
    }
}
