//! Finds two files of a crate that import each other. A module and its own children may.
//!
//! In the binary, where each command could call any other, no file may be in a cycle of any length.
//! Neither may a module of `xtask`, which counts as one with its children.

use std::collections::{BTreeMap, BTreeSet};

use syn::{Item, UseTree};

/// A module or an item, starting with the name of its crate.
type ItemPath = Vec<String>;

/// The number of re-exports that are followed from an import to the item's own module.
const MAX_REEXPORTS: usize = 4;

/// A source file of a crate.
struct Module<'a> {
    file: &'a str,
    imports: Vec<ItemPath>,
}

type Modules<'a> = BTreeMap<ItemPath, Module<'a>>;

/// A module, and a module that it imports.
type Edge<'a> = (&'a [String], &'a [String]);

pub(super) fn mutual_imports(files: &[(&str, syn::File)]) -> Vec<String> {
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
        let is_forbidden = match path[0].as_str() {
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
fn between_siblings<'a>(from: &'a [String], to: &'a [String]) -> Option<Edge<'a>> {
    let depth = from.iter().zip(to).position(|(from, to)| from != to)?;
    Some((&from[..=depth], &to[..=depth]))
}

/// Returns the modules in the `src` folders of all crates.
fn read_modules<'a>(files: &[(&'a str, syn::File)]) -> Modules<'a> {
    let mut modules = BTreeMap::new();
    for (path, syntax) in files {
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
        let module: Vec<_> = [name].into_iter().chain(parts).map(str::to_owned).collect();
        modules.insert(module.clone(), Module { file: path, imports: imports(&module, syntax) });
    }
    modules
}

/// Returns the module that defines `item`, after following its re-exports.
fn defining_module<'m>(modules: &'m Modules<'_>, mut item: &'m ItemPath) -> Option<&'m ItemPath> {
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

fn is_in_cycle<'a>(start: &'a [String], edges: &BTreeSet<Edge<'a>>) -> bool {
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

/// Returns the items that the `use` declarations at the top level of `module` name.
fn imports(module: &[String], syntax: &syn::File) -> Vec<ItemPath> {
    let mut items = Vec::new();
    for item in &syntax.items {
        if let Item::Use(declaration) = item {
            add_imports(&declaration.tree, module.to_vec(), &mut items);
        }
    }
    items
}

/// Adds the items that `tree` names, starting from the module `path`.
fn add_imports(tree: &UseTree, path: ItemPath, items: &mut Vec<ItemPath>) {
    match tree {
        UseTree::Path(tree) => {
            add_imports(&tree.tree, follow(path, &tree.ident.to_string()), items);
        }
        UseTree::Name(tree) => items.push(follow(path, &tree.ident.to_string())),
        UseTree::Rename(tree) => items.push(follow(path, &tree.ident.to_string())),
        UseTree::Glob(_) => items.push(follow(path, "*")),
        UseTree::Group(group) => {
            for tree in &group.items {
                add_imports(tree, path.clone(), items);
            }
        }
    }
}

/// Returns what `name` means in the module `path`.
fn follow(mut path: ItemPath, name: &str) -> ItemPath {
    match name {
        "crate" => path.truncate(1),
        "super" => {
            path.pop();
        }
        "self" => {}
        _ => path.push(name.to_owned()),
    }
    path
}

#[cfg(test)]
mod tests {
    fn findings(files: &[(String, String)]) -> Vec<String> {
        let parsed = files.iter().map(|(path, text)| (&**path, syn::parse_file(text).unwrap()));
        super::mutual_imports(&parsed.collect::<Vec<_>>())
    }

    #[test]
    fn longer_cycle_in_the_binary_is_found() {
        let files = [("a", "b"), ("b", "c"), ("c", "a"), ("d", "a")].map(|(name, used)| {
            (format!("crates/store/synod/src/{name}.rs"), format!("\nuse crate::{used};"))
        });
        assert_eq!(findings(&files).len(), 3);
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
        assert_eq!(findings(&files), [expected]);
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
        assert_eq!(findings(&files), expected);
    }

    #[test]
    fn import_counts_on_the_first_line_and_after_a_comment() {
        let files = [("a", "use crate::b;"), ("b", "\nuse crate::{\n    // Why.\n    a,\n};")];
        let files = files.map(|(name, text)| (format!("crates/x/src/{name}.rs"), text.to_owned()));
        assert_eq!(findings(&files).len(), 1);
    }
}
