//! The exercise of a small crate, from its start to its handout.

use std::assert_matches;

use tempfile::TempDir;

use super::*;

const FILE: &str = "crates/viewservice/src/lib.rs";
const SOLVED: &str = "impl A {
    /// Does it.
    fn idea(
        &self,
    ) {
        if self.helper() && self.is_the_solution {
        }
    }

    /// Helps.
    fn helper() {
        true
    }

    fn idea_of_others() {
        kept
    }
}
";
const BLANK: &str = "impl A {
    /// Does it.
    fn idea(
        &self,
    ) {
        todo!(\"write `idea`\")
    }

    fn idea_of_others() {
        kept
    }
}
";

struct Repository {
    /// The temporary folder around the workspace.
    folder: TempDir,
    workspace: Workspace,
    all: Vec<Exercise>,
}

/// Returns a repository in which only the first layer has something to write.
fn repository() -> Result<Repository> {
    let mut manifest: String =
        LAYERS[1..].iter().map(|layer| format!("[{layer}]\ntitle = ''\nwrite = {{}}\n")).collect();
    manifest +=
        "[viewservice]\ntitle = ''\nwrite.'lib.rs' = ['idea']\nremove.'lib.rs' = ['helper']\n";

    let mutant = |find| {
        format!(
            "[{find}]\nwhy = ''\nfile = 'src/lib.rs'\nfind = '{find}'\nreplace = 'MUTANT'\ncaught_by = ''\n"
        )
    };
    let excerpt = |code| format!("\n\n```rust\n// {FILE}\n{code}```");
    let locked = |package| format!("[[package]]\nname = \"{package}\"\n\n");
    let files = [
        (".gitignore", include_str!("../../../.gitignore").into()),
        ("Cargo.toml", "members = [\n    \"tests/projects/*\",\n    \"xtask\",\n]\n".into()),
        ("Cargo.lock", locked("project-consensus") + &locked("project-suites")),
        ("tests/projects/consensus/src/lib.rs", "solved".into()),
        ("tests/mutants/project-consensus.toml", mutant("solved")),
        ("docs/projects.md", "[a](a.md), [`b`](../tests/projects/consensus) and [c](c.md).".into()),
        (MANIFEST, manifest),
        (FILE, SOLVED.into()),
        ("tests/mutants/viewservice.toml", mutant("is_the_solution") + &mutant("kept")),
        (
            "docs/layers/viewservice.md",
            format!("<!-- quotes -->\n[`is_the_solution`](../{FILE}) [`kept`](../{FILE})"),
        ),
        (
            "docs/excerpts.md",
            format!(
                "The rule.{}\n\nIn the code, `helper` helps.\n\nMore.{}\n\nIn the code, `kept` stays.\n",
                excerpt(SOLVED),
                excerpt("kept\n")
            ),
        ),
    ];

    let folder = tempfile::tempdir()?;
    let root = folder.path().join("repository");
    write_files(&root, &files.map(|(path, text)| (path.into(), text.into())).into())?;
    let all = load(&root)?;
    Ok(Repository { folder, workspace: Workspace { target: root.join("target"), root }, all })
}

#[test]
fn no_command_destroys_an_edit() -> Result<()> {
    let Repository { folder: _folder, workspace: Workspace { root, .. }, all } = repository()?;
    let read = |folder: &Path| fs::read_to_string(folder.join(FILE));
    let mut saved = Vec::new();
    for attempt in ["first", "second"] {
        let before = format!("{SOLVED}// before the {attempt}\n");
        fs::write(root.join(FILE), &before)?;
        all[0].start()?;
        assert_eq!(read(&root)?, before.replace(SOLVED, BLANK));
        fs::write(root.join(FILE), attempt)?;
        all[0].start()?;
        assert!(all[0].solved()?[FILE] == before.as_bytes());
        saved.push(all[0].restore()?);
        assert_eq!(read(&root)?, before);
    }
    assert_eq!([read(&saved[0])?, read(&saved[1])?], ["first", "second"]);
    Ok(())
}

#[test]
fn solution_survives_a_change_of_the_manifest_and_yields_to_a_newer_one() -> Result<()> {
    let Repository { folder: _folder, workspace: Workspace { root, .. }, mut all } = repository()?;
    all[0].start()?;
    fs::write(root.join("crates/viewservice/src/more.rs"), SOLVED)?;
    all[0].write.insert("more.rs".into(), vec!["idea".into()]);
    assert!(!all[0].start()?);
    assert_eq!(all[0].solved()?[FILE], SOLVED.as_bytes());
    // As after `git checkout` and `git pull`.
    let newer = format!("{SOLVED}// newer\n");
    fs::write(root.join(FILE), &newer)?;
    assert!(all[0].start()?);
    assert_eq!(all[0].solved()?[FILE], newer.as_bytes());
    Ok(())
}

#[test]
fn handout_has_no_trace_of_the_solution_and_keeps_the_readers_work() -> Result<()> {
    let Repository { folder, workspace, all } = repository()?;
    all[0].start()?;
    let root = folder.path().join("handout");
    let layers = ["viewservice".to_owned()];
    handout::export(&workspace, &all, &layers, &root)?;
    assert!(!root.join(COPIES).exists());
    let handout = Workspace { target: root.join("target"), root: root.clone() };
    let texts = String::from_utf8(read_tree(&handout)?.into_values().flatten().collect())?;
    assert!(!texts.contains("is_the_solution"), "{texts}");
    assert!(
        [BLANK, "[kept]", "[`kept`]", "kept\n```"].iter().all(|part| texts.contains(part)),
        "{texts}"
    );
    assert_eq!(unwritten_layers(&handout)?, layers);

    fs::write(root.join(FILE), SOLVED)?;
    let exercise = &load(&root)?[0];
    exercise.start()?;
    assert!(
        exercise.restore().is_err() && handout::export(&workspace, &all, &layers, &root).is_err()
    );
    assert_eq!(fs::read_to_string(root.join(FILE))?, SOLVED);
    Ok(())
}

#[test]
fn handout_leaves_out_an_excerpt_of_a_solution_together_with_its_caption() -> Result<()> {
    let Repository { folder: _folder, workspace, all } = repository()?;
    let tree = handout::derive(&workspace, &all, &["viewservice".to_owned()])?;

    let kept = format!("```rust\n// {FILE}\nkept\n```\n\nIn the code, `kept` stays.\n");
    assert_eq!(text(&tree, "docs/excerpts.md")?, format!("The rule.\n\nMore.\n\n{kept}"));
    Ok(())
}

#[test]
fn handout_has_no_solution_of_a_project_and_nothing_that_names_one() -> Result<()> {
    let Repository { folder: _folder, workspace, all } = repository()?;
    let tree = handout::derive(&workspace, &all, &["wal".to_owned()])?;

    assert!(tree.keys().all(|path| !path.contains("consensus")), "{:?}", tree.keys());
    assert_eq!(text(&tree, "Cargo.toml")?, "members = [\n    \"xtask\",\n]\n");
    assert_eq!(text(&tree, "Cargo.lock")?, "[[package]]\nname = \"project-suites\"\n\n");
    assert_eq!(text(&tree, "docs/projects.md")?, "[a](a.md), `b` and [c](c.md).");
    Ok(())
}

#[test]
fn renamed_function_and_quoted_solution_are_found() -> Result<()> {
    let Repository { folder: _folder, workspace, all } = repository()?;
    assert!(findings(&workspace)?.is_empty());
    fs::write(workspace.root.join("README.md"), SOLVED)?;
    assert!(findings(&workspace)?[0].contains("gives away"));
    fs::write(workspace.root.join(FILE), SOLVED.replace("fn idea(", "fn other("))?;
    assert!(findings(&workspace)?[0].contains("`fn idea` occurs 0 times"));
    assert!(all[0].start().is_err() && !all[0].is_started());
    Ok(())
}

#[test]
fn missing_file_to_read_is_found() -> Result<()> {
    let Repository { folder: _folder, workspace, .. } = repository()?;
    let manifest = workspace.root.join(MANIFEST);
    fs::write(&manifest, fs::read_to_string(&manifest)? + "read = ['lib.rs', 'gone.rs']\n")?;
    assert_matches!(&findings(&workspace)?[..], [only] if only.contains("src/gone.rs"));
    Ok(())
}

#[test]
fn link_to_a_solution_may_have_brackets_in_its_text_and_a_title() -> Result<()> {
    let Repository { folder: _folder, workspace, all } = repository()?;
    let page = "See [`log[0]`](../tests/projects/consensus \"A (short) one\").";
    fs::write(workspace.root.join("docs/projects.md"), page)?;

    let tree = handout::derive(&workspace, &all, &["wal".to_owned()])?;
    assert_eq!(text(&tree, "docs/projects.md")?, "See `log[0]`.");
    Ok(())
}

/// Returns `source` after the exercise on `idea` and `helper` is set up.
fn set_up(source: &str) -> Result<String> {
    let Repository { folder: _folder, workspace: Workspace { root, .. }, all } = repository()?;
    fs::write(root.join(FILE), source)?;
    all[0].start()?;
    Ok(fs::read_to_string(root.join(FILE))?)
}

#[test]
fn brace_in_a_string_does_not_end_a_function() -> Result<()> {
    let source = "/// Does it.\nfn idea() {\n    \"é\n}\n\";\n}\n\nfn helper() {\n}\n";
    assert_eq!(set_up(source)?, "/// Does it.\nfn idea() {\n    todo!(\"write `idea`\")\n}\n");
    Ok(())
}

#[test]
fn function_may_have_any_layout_and_its_name_may_be_in_a_comment() -> Result<()> {
    let source =
        "/// Calls fn helper().\nfn idea() { if a {\n}\n  }\nfn helper() {} fn kept() {}\n";
    let blank =
        "/// Calls fn helper().\nfn idea() {\n    todo!(\"write `idea`\")\n}\n fn kept() {}\n";
    assert_eq!(set_up(source)?, blank);
    Ok(())
}

#[test]
fn file_that_does_not_parse_is_reported_with_its_line_and_the_cause() {
    for (source, expected) in [
        (SOLVED.replace("true", "let = 1;"), "line 12: expected"),
        (SOLVED.replace("true", "(true"), "line 13: a bracket"),
        (format!("{SOLVED}fn unfinished()"), "line 19: unexpected end of input"),
    ] {
        let error = format!("{:#}", set_up(&source).unwrap_err());
        assert!(error.starts_with(FILE) && error.contains(expected), "{error}");
    }
}
