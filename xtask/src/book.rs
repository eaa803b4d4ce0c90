//! `cargo xtask book`: builds the pages, the API docs and the lab into one folder, with mdBook.
//!
//! The folder has the layout of the repository, so relative links stay valid. A browser would
//! download a source file, so each linked file or folder `PATH` gets a page `PATH.html`.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{
    Workspace, crate_folder,
    markdown::{Element, Page, Section},
    metadata,
    process::{cargo, run_inherited, stdout},
};

/// The page whose tables list all other pages.
const CONTENTS: &str = "docs/README.md";

/// The extensions of the files that a browser shows or loads as they are.
const WEB_FILES: [&str; 5] = [".html", ".css", ".js", ".svg", ".png"];

/// A text in a file that the book replaces.
struct Replacement {
    path: &'static str,
    old: &'static str,
    new: &'static str,
}

/// The lab's links to source files and chapters.
const LAB_LINKS: [Replacement; 3] = [
    Replacement {
        path: LAB_SCRIPT,
        old: r#"${path.split(":")[0]}"#,
        new: r#"${path.split(":")[0]}.html"#,
    },
    Replacement { path: LAB_SCRIPT, old: "${chapter}.md", new: "${chapter}.html" },
    Replacement { path: LAB_INDEX, old: ".md\"", new: ".html\"" },
];
const LAB_SCRIPT: &str = "crates/tools/lab/page/panels.js";
const LAB_INDEX: &str = "docs/lab/index.html";

/// Builds the book into `book` in the build folder.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    ensure!(
        stdout(Command::new("mdbook").arg("--version")).is_ok(),
        "cannot run mdbook; install it with `cargo install mdbook --locked --version 0.5.4`"
    );

    let input = workspace.target.join("book-input");
    let book = workspace.target.join("book");
    if input.exists() {
        fs::remove_dir_all(&input)?;
    }
    write(&input.join("book.toml"), include_str!("book/book.toml"))?;
    write(&input.join("book.css"), include_str!("book/book.css"))?;
    write_pages(workspace, &input.join("src"))?;
    write_api_docs(workspace, &input.join("src/api"))?;

    let mut mdbook = Command::new("mdbook");
    mdbook.arg("build").arg(&input).arg("--dest-dir").arg(&book);
    ensure!(run_inherited(&mut mdbook)?, "mdbook failed");
    println!("Open {}", book.join("index.html").display());
    Ok(())
}

/// Writes the pages, the lab and all that they link to into `folder`.
fn write_pages(workspace: &Workspace, folder: &Path) -> Result<()> {
    let read = |path: &str| {
        fs::read_to_string(workspace.root.join(path)).context(format!("cannot read {path}"))
    };
    let files = workspace.files()?;
    let (summary, pages) = summary(&read(CONTENTS)?);
    write(&folder.join("SUMMARY.md"), summary)?;

    let mut linked = BTreeSet::new();
    for page in &pages {
        write(&folder.join(page), rewrite_links(page, &read(page)?, &mut linked))?;
    }

    for path in files.iter().filter(|path| path.starts_with("docs/")).chain(&linked) {
        let is_missing = path.ends_with(".md") && !pages.contains(path);
        ensure!(!is_missing, "{path} is not in the contents; add a row to {CONTENTS}");
    }

    write_linked_files(workspace, folder, &files, &linked)?;
    rewrite_lab_links(folder)
}

/// Copies the web files, and writes a page for each source file and folder that can be linked to.
fn write_linked_files(
    workspace: &Workspace,
    folder: &Path,
    files: &[String],
    linked: &BTreeSet<String>,
) -> Result<()> {
    for path in files {
        // The lab loads its scripts from the crates, and may link to any of their files.
        let is_in_crate = path.starts_with("crates/");
        let bytes = || fs::read(workspace.root.join(path));
        if is_web_file(path)
            && (path.starts_with("docs/") || (is_in_crate && !path.ends_with(".html")))
        {
            write(&folder.join(path), bytes()?)?;
        }
        if is_in_crate || linked.iter().any(|link| Path::new(path).starts_with(link)) {
            let text = String::from_utf8(bytes()?).unwrap_or_else(|_| "(a binary file)".into());
            write(&folder.join(format!("{path}.html")), file_page(path, &text))?;
        }
    }

    for path in linked.iter().filter(|path| workspace.root.join(path).is_dir()) {
        write(&folder.join(format!("{path}.html")), folder_page(path, files))?;
    }
    Ok(())
}

fn rewrite_lab_links(folder: &Path) -> Result<()> {
    for Replacement { path, old, new } in LAB_LINKS {
        let text = fs::read_to_string(folder.join(path)).context(format!("cannot read {path}"))?;
        ensure!(text.contains(old), "{path} has changed; update LAB_LINKS in {}", file!());
        write(&folder.join(path), text.replace(old, new))?;
    }
    Ok(())
}

/// Writes the API docs of the libraries in `crates` into `folder`, with a page that lists them.
fn write_api_docs(workspace: &Workspace, folder: &Path) -> Result<()> {
    // The search index would keep the crates of earlier runs.
    stdout(cargo(&workspace.root).args(["clean", "--doc"]))?;
    let output = workspace.target.join("doc");

    let packages = metadata::packages(&workspace.root)?;
    let mut arguments = vec!["--lib", "--all-features"];
    let mut rows = BTreeSet::new();
    for package in &packages {
        let name = package.name.as_str();
        let purpose = package.description.as_deref().unwrap_or_default();
        let source = crate_folder(name);
        if source.starts_with("crates/") && workspace.root.join(source).is_dir() {
            let library = name.replace('-', "_");
            arguments.extend(["--package", name]);
            rows.insert(format!("| [{name}]({library}/index.html) | {purpose} |\n"));
            // rustdoc links to another crate only if the folder of that crate exists already.
            fs::create_dir_all(output.join(library))?;
        }
    }

    // cargo removes that folder while it documents the crate, so only the check runs in parallel.
    for step in ["check", "doc --no-deps --jobs 1"] {
        let mut command = cargo(&workspace.root);
        command.args(step.split(' ')).args(&arguments);
        ensure!(run_inherited(&mut command)?, "`cargo {step}` failed");
    }

    fs::rename(output, folder)?;
    let rows: String = rows.into_iter().collect();
    write(&folder.join("index.md"), format!("# API docs\n\n| crate | purpose |\n|---|---|\n{rows}"))
}

/// Returns mdBook's `SUMMARY.md` for the text of [`CONTENTS`], and the paths of the pages.
///
/// Each section is a part of the book, and the first link in a row of a table is a chapter.
fn summary(contents: &str) -> (String, Vec<String>) {
    let mut summary = format!("[Introduction](README.md)\n[Contents]({CONTENTS})\n");
    summary += "[API docs](api/index.md)\n";
    let mut pages = vec!["README.md".to_owned(), CONTENTS.to_owned()];

    let contents = Page::parse(contents);
    for Section { title, range } in contents.sections() {
        if !title.is_empty() {
            summary += &format!("\n# {title}\n\n");
        }
        for row in contents.rows(&range) {
            let mut elements = row.iter().flat_map(|cell| contents.within(&cell.range));
            if let Some(link) = elements.find_map(Element::link) {
                let page = resolve(CONTENTS, link.target);
                summary += &format!("- [{}]({page})\n", contents.content(link.element));
                pages.push(page);
            }
        }
    }
    (summary, pages)
}

/// Points the links to source files and folders at their pages. Adds all local targets to `linked`.
fn rewrite_links(page: &str, text: &str, linked: &mut BTreeSet<String>) -> String {
    let parsed = Page::parse(text);
    let mut edits = Vec::new();
    for link in parsed.links() {
        let (path, fragment) =
            link.target.split_at(link.target.find('#').unwrap_or(link.target.len()));
        if path.is_empty() || path.contains(':') || is_web_file(path) {
            continue;
        }

        linked.insert(resolve(page, path));
        if !path.ends_with(".md") {
            edits.push(link.with_target(&format!("{}.html{fragment}", path.trim_end_matches('/'))));
        }
    }
    parsed.edited(edits)
}

/// Returns the target of a `link` on `page`, as a path from the root of the repository.
fn resolve(page: &str, link: &str) -> String {
    let mut path = PathBuf::new();
    for name in &Path::new(page).with_file_name(link) {
        if name == ".." {
            path.pop();
        } else if name != "." {
            path.push(name);
        }
    }
    path.to_string_lossy().into_owned()
}

fn is_web_file(path: &str) -> bool {
    WEB_FILES.iter().any(|extension| path.ends_with(extension))
}

/// Returns a page that shows the `text` of a file, with line numbers.
fn file_page(path: &str, text: &str) -> String {
    let numbers: String = (1..=text.lines().count()).map(|line| format!("{line}\n")).collect();
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    let language = path.rsplit_once('.').map_or("txt", |(_, extension)| extension);
    let code = format!("<code class=\"language-{language}\">{text}</code>");
    source_page(path, &format!("<pre aria-hidden=\"true\">{numbers}</pre><pre>{code}</pre>"))
}

/// Returns a page that links to those `files` that are below the folder `path`.
fn folder_page(path: &str, files: &[String]) -> String {
    let name = path.rsplit('/').next().unwrap_or(path);
    let files = files.iter().filter_map(|file| file.strip_prefix(path)?.strip_prefix('/'));
    let links = files.map(|file| format!("<a href=\"{name}/{file}.html\">{file}</a>\n"));
    source_page(path, &format!("<pre>{}</pre>", links.collect::<String>()))
}

fn source_page(path: &str, body: &str) -> String {
    let root = "../".repeat(path.matches('/').count());
    format!(include_str!("book/source.html"), root = root, path = path, body = body)
}

fn write(path: &Path, contents: impl AsRef<[u8]>) -> Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    fs::write(path, contents).context(format!("cannot write {path:?}"))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Writes the pages of a small repository with these files into its folder `target`.
    fn pages_of(files: &[(&str, &str)]) -> Result<TempDir> {
        let root = tempfile::tempdir()?;
        let links = LAB_LINKS.map(|link| link.old).concat();
        let required =
            [("README.md", ""), (CONTENTS, ""), (LAB_SCRIPT, &links), (LAB_INDEX, &links)];
        for (path, text) in required.iter().chain(files) {
            write(&root.path().join(path), text)?;
        }
        let workspace = Workspace { root: root.path().into(), target: root.path().join("target") };
        write_pages(&workspace, &workspace.target).map(|()| root)
    }

    #[test]
    fn first_link_of_each_row_is_a_chapter() {
        let contents = "## Part\nSee [x](x.md).\n\n| a | b | c |\n|---|---|---|\n\
                        | 1 | [A](a.md) | [y](y.md) |\n| [B](../B.md) |";
        let (summary, pages) = summary(contents);
        assert!(summary.ends_with("# Part\n\n- [A](docs/a.md)\n- [B](B.md)\n"), "{summary}");
        assert_eq!(pages, ["README.md", CONTENTS, "docs/a.md", "B.md"]);
    }

    #[test]
    fn only_links_to_source_files_and_folders_change() {
        let kept = "So [a](a.md#b) [c](#c) ![d](d.svg) [e](https://e.rs)\n```\nf[0](g)\n```\n";
        let text = format!("{kept}[h](../h.rs) [i](i/)");
        let mut linked = BTreeSet::new();
        let text = rewrite_links("docs/page.md", &text, &mut linked);
        assert_eq!(text, format!("{kept}[h](<../h.rs.html>) [i](<i.html>)"));
        assert_eq!(linked.into_iter().collect::<Vec<_>>(), ["docs/a.md", "docs/i", "h.rs"]);
    }

    #[test]
    fn page_outside_the_contents_is_an_error() {
        for file in [("docs/new.md", ""), ("README.md", "[new](new.md)")] {
            let error = pages_of(&[file]).unwrap_err().to_string();
            assert!(error.contains("new.md is not in the contents"), "{error}");
        }
    }

    #[test]
    fn lab_links_to_the_built_chapters() {
        let root = pages_of(&[(LAB_INDEX, r#"<a href="../layers/wal.md">"#)]).unwrap();
        let read = |path| fs::read_to_string(root.path().join("target").join(path)).unwrap();
        assert_eq!(read(LAB_INDEX), r#"<a href="../layers/wal.html">"#);
        assert!(read(LAB_SCRIPT).contains("[0]}.html${chapter}.html"));
    }

    #[test]
    fn linked_folder_gets_pages_for_its_own_files() {
        let files = [("README.md", "[b](a/b)"), ("a/b/c.rs", "&Vec<u8>"), ("a/b2/d.rs", "")];
        let root = pages_of(&files).unwrap();
        let read = |path| fs::read_to_string(root.path().join("target").join(path));
        assert!(
            read("a/b.html").unwrap().contains("<pre><a href=\"b/c.rs.html\">c.rs</a>\n</pre>")
        );
        assert!(read("a/b/c.rs.html").unwrap().contains("&amp;Vec&lt;u8>"));
        assert!(read("a/b2/d.rs.html").is_err());
    }

    #[test]
    fn link_in_a_code_span_stays_as_it_is() {
        let text = "Call `handlers[0](event)`.";
        assert_eq!(rewrite_links("docs/page.md", text, &mut BTreeSet::new()), text);
    }

    #[test]
    fn title_of_a_link_is_no_part_of_a_chapters_path() {
        let (_, pages) = summary("| page |\n|---|\n| [A](a.md \"The first\") |");
        assert_eq!(pages, ["README.md", CONTENTS, "docs/a.md"]);
    }
}
