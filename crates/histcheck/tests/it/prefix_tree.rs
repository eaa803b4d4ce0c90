//! The prefix tree of observed values.

use crate::prefix_tree::{EMPTY_PREFIX, PrefixTree};

#[test]
fn prefixes_behave_like_byte_strings() {
    let observed: [&[u8]; 7] = [b"abcd", b"abxy", b"ab", b"", b"b", b"abcdef", b"ab"];
    let tree = PrefixTree::new(observed.to_vec());
    let prefixes: Vec<&[u8]> =
        observed.iter().flat_map(|text| (0..=text.len()).map(|end| &text[..end])).collect();
    for short in &prefixes {
        let from = tree.extend(EMPTY_PREFIX, short).expect("prefix is in the tree");
        for long in &prefixes {
            let to = tree.extend(EMPTY_PREFIX, long).expect("prefix is in the tree");
            assert_eq!(from == to, short == long, "{short:?} {long:?}");
            assert_eq!(tree.is_prefix(from, to), long.starts_with(short), "{short:?} {long:?}");
            if let Some(suffix) = long.strip_prefix(*short) {
                assert_eq!(tree.extend(from, suffix), Some(to));
            }
        }
    }
}

#[test]
fn unobserved_value_is_not_in_tree() {
    let tree = PrefixTree::new(vec![b"abc", b"abd"]);
    for text in [&b"b"[..], b"abe", b"abcd", b"ac"] {
        assert_eq!(tree.extend(EMPTY_PREFIX, text), None);
    }
}

#[test]
fn ancestor_ranges_cover_each_prefix_once() {
    let tree = PrefixTree::new(vec![b"abcd", b"abxy", b"a"]);
    let leaf = tree.extend(EMPTY_PREFIX, b"abxy").unwrap();
    for end in 0..=4 {
        let prefix = tree.extend(EMPTY_PREFIX, &b"abxy"[..end]).unwrap();
        let count =
            tree.ancestor_ranges(leaf).filter(|(a, b)| *a <= prefix && prefix <= *b).count();
        assert_eq!(count, 1, "{end}");
    }
}
