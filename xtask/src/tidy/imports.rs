//! Finds two files of a crate that import each other. A module and its own children may.
//!
//! In the binary, where each command could call any other, no file may be in a cycle of any length.
//! Neither may a module of `xtask`, which counts as one with its children.

use std::collections::{BTreeMap, BTreeSet};

/// A module or an item, starting with the name of its crate.
type ItemPath<'a> = Vec<&'a str>;

/// The number of re-exports that are followed from an import to the item's own module.
const MAX_REEXPORTS: usize = 4;

/// A source file of a crate.
struct Module<'a> {
    file: &'a str,
    imports: Vec<ItemPath<'a>>,
}

type Modules<'a> = BTreeMap<ItemPath<'a>, Module<'a>>;

/// A module, and a module that it imports.
type Edge<'a> = (&'a [&'a str], &'a [&'a str]);

pub(super) fn mutual_imports(files: &[(String, String)]) -> Vec<String> {
    let modules = read_modules(files);
    let mut edges = BTreeSet::new();
    for (from, module) in &modules {
        for item in &module.imports {
            if let Some(to) = defining_module(&modules, item) {
                edges.insert((&from[..], &to[..]));
            }
        }
    }

    let mut findings = Vec::new();
    for &(a, b) in &edges {
        // `a < b` reports each pair once, and a module sorts before its children.
        if a < b && !b.starts_with(a) && edges.contains(&(b, a)) {
            findings.push(format!("{} and {} import each other", modules[a].file, modules[b].file));
        }
    }

    let sibling_edges = edges.iter().filter_map(|(from, to)| between_siblings(from, to)).collect();
    for (path, module) in &modules {
        let is_forbidden = match path[0] {
            "synod" => is_in_cycle(path, &edges),
            "xtask" => is_in_cycle(path, &sibling_edges),
            _ => false,
        };
        if is_forbidden {
            findings.push(format!("{} is in an import cycle", module.file));
        }
    }
    findings
}

/// Returns an import as one between two siblings: `a::x` imports `b::y`, so `a` imports `b`.
///
/// Returns `None` if one of the modules contains the other.
fn between_siblings<'a>(from: &'a [&'a str], to: &'a [&'a str]) -> Option<Edge<'a>> {
    let depth = from.iter().zip(to).position(|(from, to)| from != to)?;
    Some((&from[..=depth], &to[..=depth]))
}

/// Returns the modules in the `src` folders of all crates.
fn read_modules(files: &[(String, String)]) -> Modules<'_> {
    let mut modules = BTreeMap::new();
    for (path, text) in files {
        let Some((folder, file)) =
            path.strip_suffix(".rs").and_then(|path| path.split_once("/src/"))
        else {
            continue;
        };
        if !folder.starts_with("crates/") && folder != "xtask" {
            continue;
        }

        let name = folder.rsplit('/').next().unwrap_or(folder);
        let root = if name == "xtask" { "main" } else { "lib" };
        let parts = file.split('/').filter(|part| ![root, "mod"].contains(part));
        let module: Vec<_> = [name].into_iter().chain(parts).collect();
        modules.insert(module.clone(), Module { file: path, imports: imports(&module, text) });
    }
    modules
}

/// Returns the module that defines `item`, after following its re-exports.
fn defining_module<'m, 'a>(
    modules: &'m Modules<'a>,
    mut item: &'m ItemPath<'a>,
) -> Option<&'m ItemPath<'a>> {
    let mut hops = 0;
    loop {
        // The longest start of the item's path that names a module.
        let (path, module) =
            (1..=item.len()).rev().find_map(|length| modules.get_key_value(&item[..length]))?;
        match module.imports.iter().find(|import| import.last() == item.get(path.len())) {
            Some(original) if hops < MAX_REEXPORTS => item = original,
            _ => return Some(path),
        }
        hops += 1;
    }
}

fn is_in_cycle<'a>(start: &'a [&'a str], edges: &BTreeSet<Edge<'a>>) -> bool {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        let imported = edges.iter().filter(|(from, to)| *from == module && from != to);
        for (_, to) in imported {
            if reached.insert(*to) {
                pending.push(*to);
            }
        }
    }
    reached.contains(start)
}

/// Returns the items that the unindented `use` declarations of `module` name.
fn imports<'a>(module: &[&'a str], text: &'a str) -> Vec<ItemPath<'a>> {
    let starts = ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "];
    let mut items = Vec::new();
    for rest in starts.iter().flat_map(|start| text.split(start).skip(1)) {
        // The path before each brace that is still open.
        let mut prefixes = vec![module.to_vec()];
        let tree = rest.split_inclusive(';').next().unwrap_or_default();
        for piece in tree.split_inclusive(['{', '}', ',', ';']) {
            let names = piece.trim_end_matches(['{', '}', ',', ';']).split_whitespace().next();
            let mut path = prefixes.last().cloned().unwrap_or_default();
            for name in names.unwrap_or_default().split("::") {
                match name {
                    "crate" => path.truncate(1),
                    "super" => {
                        path.pop();
                    }
                    "self" | "" => {}
                    _ => path.push(name),
                }
            }

            if piece.ends_with('{') {
                prefixes.push(path);
            } else if names.is_some() {
                items.push(path);
            }
            if piece.ends_with('}') {
                prefixes.pop();
            }
        }
    }
    items
}

#[cfg(test)]
mod tests {
    #[test]
    fn longer_cycle_in_the_binary_is_found() {
        let files = [("a", "b"), ("b", "c"), ("c", "a"), ("d", "a")].map(|(name, used)| {
            (format!("crates/store/synod/src/{name}.rs"), format!("\nuse crate::{used};"))
        });
        assert_eq!(super::mutual_imports(&files).len(), 3);
    }

    #[test]
    fn siblings_may_not_import_each_other_even_through_reexports() {
        let files = [
            ("lib", "\npub use a::{A, child::C};"),
            ("a", "\nuse crate::{b::{self, B}, c::D};\nuse child::C;"),
            ("a/child", "\nuse super::A;"),
            ("b", "\nuse crate::A;"),
            ("c", "\nuse std::fmt;"),
        ];
        let files = files.map(|(name, text)| (format!("crates/x/src/{name}.rs"), text.to_owned()));
        let expected = "crates/x/src/a.rs and crates/x/src/b.rs import each other";
        assert_eq!(super::mutual_imports(&files), [expected]);
    }

    #[test]
    fn cycle_in_xtask_is_found_unless_it_stays_between_a_module_and_its_children() {
        let files = [
            ("main", "\nuse a::A;"),
            ("a", "\nuse child::C;"),
            ("a/child", "\nuse super::A;\nuse crate::{Root, b};"),
            ("b", "\nuse crate::c;"),
            ("c", "\nuse crate::a;"),
            ("d", "\nuse crate::a;\nuse child::C;"),
            ("d/child", "\nuse super::D;"),
        ];
        let files = files.map(|(name, text)| (format!("xtask/src/{name}.rs"), text.to_owned()));
        let expected =
            ["a", "b", "c"].map(|name| format!("xtask/src/{name}.rs is in an import cycle"));
        assert_eq!(super::mutual_imports(&files), expected);
    }
}
