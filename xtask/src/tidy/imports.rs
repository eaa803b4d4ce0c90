//! Finds two files of a crate that import each other. A module and its own children may.
//!
//! In the binary, where each command could call any other, no file may be in a cycle of any length.

use std::collections::{BTreeMap, BTreeSet};

/// A module or an item, starting with the name of its crate.
type ItemPath<'a> = Vec<&'a str>;

/// The number of re-exports that are followed from an import to the item's own module.
const MAX_REEXPORTS: usize = 4;

pub(super) fn mutual_imports(files: &[(String, String)]) -> Vec<String> {
    let mut modules = BTreeMap::new();
    for (path, text) in files {
        let source = path.strip_prefix("crates/").and_then(|path| path.strip_suffix(".rs"));
        let Some((name, file)) = source.and_then(|path| path.split_once("/src/")) else { continue };
        let name = name.rsplit('/').next().unwrap_or(name);
        let parts = file.split('/').filter(|part| !["lib", "mod"].contains(part));
        let module: Vec<_> = [name].into_iter().chain(parts).collect();
        modules.insert(module.clone(), (path, imports(&module, text)));
    }
    let mut edges = BTreeSet::new();
    for (from, (_, items)) in &modules {
        for mut item in items {
            for hop in 0..=MAX_REEXPORTS {
                let found = (1..=item.len()).rev().find_map(|n| modules.get_key_value(&item[..n]));
                let Some((to, (_, reexports))) = found else { break };
                match reexports.iter().find(|other| other.last() == item.get(to.len())) {
                    Some(original) if hop < MAX_REEXPORTS => item = original,
                    _ => drop(edges.insert((from, to))),
                }
            }
        }
    }
    let mutual =
        edges.iter().filter(|&&(a, b)| !b.starts_with(a) && a < b && edges.contains(&(b, a)));
    let mutual =
        mutual.map(|(a, b)| format!("{} and {} import each other", modules[*a].0, modules[*b].0));
    let cyclic = modules.iter().filter(|(it, _)| it[0] == "synod" && is_in_cycle(it, &edges));
    mutual.chain(cyclic.map(|(_, (path, _))| format!("{path} is in an import cycle"))).collect()
}

fn is_in_cycle<'a>(start: &ItemPath<'a>, edges: &BTreeSet<(&ItemPath<'a>, &ItemPath<'a>)>) -> bool {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        let imported = edges.iter().filter(|(from, to)| *from == module && from != to);
        pending.extend(imported.map(|(_, to)| *to).filter(|to| reached.insert(*to)));
    }
    reached.contains(start)
}

/// Returns the items that the unindented `use` declarations of `module` name.
fn imports<'a>(module: &[&'a str], text: &'a str) -> Vec<ItemPath<'a>> {
    let starts = ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "];
    let mut items = Vec::new();
    for rest in starts.iter().flat_map(|start| text.split(start).skip(1)) {
        let mut prefixes = vec![module.to_vec()];
        let tree = rest.split_inclusive(';').next().unwrap_or_default();
        for piece in tree.split_inclusive(['{', '}', ',', ';']) {
            let names = piece.trim_end_matches(['{', '}', ',', ';']).split_whitespace().next();
            let mut path = prefixes.last().cloned().unwrap_or_default();
            for name in names.unwrap_or_default().split("::") {
                match name {
                    "crate" => path.truncate(1),
                    "super" => drop(path.pop()),
                    "self" | "" => {}
                    _ => path.push(name),
                }
            }
            if piece.ends_with('{') {
                prefixes.push(path);
            } else if names.is_some() {
                items.push(path);
            }
            prefixes.pop_if(|_| piece.ends_with('}'));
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
}
