use super::{run::Row, *};

/// Returns the rows of a page of the lab between two events, in short.
fn rows(page: &str, from: &str, to: &str) -> Result<Vec<String>> {
    let html = fs::read_to_string(format!("../docs/lab/{page}.html"))?;
    let figure = Figure { from: Some(from.into()), to: Some(to.into()), ..Figure::default() };
    let describe = |row| match row {
        Row::Message(message) => {
            format!("{} {} {}", message.from, if message.is_lost { "-x" } else { "->" }, message.to)
        }
        Row::Change { node, .. } => node,
        Row::Fault(_) => "fault".into(),
    };
    Ok(run::rows(&html, &figure)?.into_iter().map(describe).collect())
}

#[test]
fn message_is_drawn_once_where_it_ends_or_before_its_sender_crashes() -> Result<()> {
    assert_eq!(
        rows("07-surviving-value", "n2 proposes", "n2 is down")?.join(", "),
        "n2, n2 -x n1, n2 -> n3, n3, n3 -> n2, n2, n2 -> client, fault, n1, n1 -> n3, n3, n1 -x n2"
    );
    Ok(())
}

#[test]
fn message_over_a_cut_link_is_lost() -> Result<()> {
    assert_eq!(rows("01-takeover", "(cut off)", "(cut off)")?[0], "n1 -x n3");
    Ok(())
}

#[test]
fn reply_that_violates_an_invariant_is_drawn() -> Result<()> {
    let rows = rows("broken/answers-a-get-without-its-backup", "A sends", "value 0")?;
    assert_eq!(rows, ["A -> n1", "n1 -> A", "fault"]);
    Ok(())
}

#[test]
fn event_that_the_run_lacks_is_an_error() {
    let error = rows("07-surviving-value", "n2 proposes", "n9 wins").unwrap_err();
    assert!(error.to_string().contains("no event with \"n9 wins\""), "{error}");
}

#[test]
fn line_does_not_break_between_a_name_and_its_number() {
    assert_eq!(svg::wrap("shard 5 has x = 1", 0).0, ["shard 5", "has", "x = 1"]);
}

#[test]
fn image_must_match_its_source_and_have_a_page() {
    let page = "<!-- figure\nsource = 's.txt'\n-->\n![Owners](../figures/a.svg)";
    let files = [("docs/layers/a.md", page), ("s.txt", "configuration 1: owners [1, 1]")];
    let mut tree = Tree::from(files.map(|(path, text)| (path.into(), text.into())));
    tree.extend(draw_all(&tree).0);
    assert!(findings(&tree).is_empty());
    tree.insert("s.txt".into(), "configuration 1: owners [1, 2]".into());
    assert!(findings(&tree)[0].starts_with("docs/figures/a.svg is outdated"));
    tree.remove("docs/layers/a.md");
    assert!(findings(&tree)[0].contains("no page draws"));
}
