//! Checks that the tests of a layer build no crate above or beside it.
//!
//! The manifests do not show this, because it depends on the features of `layer-simulations` and `layer-suites`.

use std::{collections::BTreeSet, path::Path};

use anyhow::Result;

use super::{ARCHITECTURE, TEST_TOOLS, allowed::Allowed};
use crate::{
    process::{cargo, stdout},
    test_layer::judged_crates,
};

/// Compares what cargo builds for the tests of each layer with what is allowed.
pub(super) fn check(root: &Path, allowed: &Allowed) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for layer in judged_crates() {
        let tree = stdout(cargo(root).args(["tree", "--prefix", "none", "--package", layer]))?;
        findings.extend(not_below(allowed, layer, &tree).iter().map(|name| {
            format!("the tests of {layer} build {name}, which is not below it: see {ARCHITECTURE}")
        }));
    }
    Ok(findings)
}

/// Returns our crates in the output of `cargo tree` on which `layer` may not depend, even indirectly.
fn not_below<'a>(allowed: &Allowed, layer: &str, tree: &'a str) -> BTreeSet<&'a str> {
    let mut below = BTreeSet::from(TEST_TOOLS);
    let mut pending = vec![layer];
    while let Some(name) = pending.pop() {
        if below.insert(name) {
            pending.extend(allowed.get(name).into_iter().flatten().map(String::as_str));
        }
    }
    let built = tree.lines().filter_map(|line| line.split(' ').next());
    built.filter(|name| allowed.contains_key(*name) && !below.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_our_crates_above_or_beside_are_found() {
        let page = "| crate | may depend on |\n|---|---|\n| `a`, `simulator` | nothing |\n\
                    | `b`, `beside` | `a` |\n| `c` | `b` |\n| `above` | `c` |\n";
        let tree = "c v1\nb v1\na v1\nserde v1\nsimulator v1\nabove v1\nbeside v1 (*)\n";
        let allowed = crate::tidy::allowed::read(page);
        assert_eq!(super::not_below(&allowed, "c", tree), ["above", "beside"].into());
    }
}
