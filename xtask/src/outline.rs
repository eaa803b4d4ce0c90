//! The order and the stages of a package's tests, read from their source.
//!
//! Tests run in source order, with each module at the place of its `mod` line. A comment directly
//! above a `mod` line is the title of a *stage*, which lasts until the next title.

use std::{fs, path::Path};

/// A function at the top level of a test module.
#[derive(Debug)]
pub(crate) struct Function {
    /// The full name, as in `replica::agreement::vote_is_also_a_promise`.
    pub(crate) name: String,
    pub(crate) stage: String,
    pub(crate) file: String,
    /// The line of its signature, from 1.
    pub(crate) line: usize,
}

/// Returns the functions of the test program in `root/folder`, in source order.
pub(crate) fn read(root: &Path, folder: &Path) -> Vec<Function> {
    let mut outline = Outline { root, stage: String::new(), functions: Vec::new() };
    outline.add_module(&folder.join("main.rs"), folder, "");
    outline.functions
}

struct Outline<'a> {
    root: &'a Path,
    stage: String,
    functions: Vec<Function>,
}

impl Outline<'_> {
    /// Adds the module in `file`, whose children are in `folder`.
    fn add_module(&mut self, file: &Path, folder: &Path, prefix: &str) {
        // A module with a `path` attribute is not found. Its tests, if any, run last.
        let text = fs::read_to_string(self.root.join(file)).unwrap_or_default();

        let mut title: Option<&str> = None;
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with("#[")) {
            let item = line.trim_start_matches("pub(crate) ").trim_start_matches("pub ");
            if let Some(name) = item.strip_circumfix("mod ", ';') {
                if let Some(title) = title {
                    self.stage = title.to_owned();
                }
                let child = folder.join(name);
                self.add_module(&child.with_extension("rs"), &child, &format!("{prefix}{name}::"));
            } else if let Some(rest) = item.trim_start_matches("async ").strip_prefix("fn ")
                && let Some((name, _)) = rest.split_once('(')
            {
                self.functions.push(Function {
                    name: format!("{prefix}{name}"),
                    stage: self.stage.clone(),
                    file: file.display().to_string(),
                    line: number,
                });
            }
            title = line.strip_prefix("// ");
        }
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

        let functions = super::read(root.path(), Path::new("it"));
        let lines =
            functions.iter().map(|f| format!("{} {} {}:{}", f.stage, f.name, f.file, f.line));
        let expected = [
            "First z::y it/z.rs:1",
            "First z::inner::x it/z/inner.rs:2",
            "Last a::c it/a.rs:1",
            "Last a::b it/a.rs:2",
        ];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
        Ok(())
    }
}
