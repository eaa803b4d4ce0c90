//! The prefix tree of observed values.

use crate::tree::{EMPTY, Tree};

#[test]
fn places_agree_with_plain_strings() {
    let seen: [&[u8]; 7] = [b"abcd", b"abxy", b"ab", b"", b"b", b"abcdef", b"ab"];
    let tree = Tree::new(seen.to_vec());
    let prefixes: Vec<&[u8]> =
        seen.iter().flat_map(|text| (0..=text.len()).map(|end| &text[..end])).collect();
    for short in &prefixes {
        let at = tree.extend(EMPTY, short).expect("a prefix has a place");
        for long in &prefixes {
            let to = tree.extend(EMPTY, long).expect("a prefix has a place");
            assert_eq!(at == to, short == long, "{short:?} {long:?}");
            assert_eq!(tree.is_prefix(at, to), long.starts_with(short), "{short:?} {long:?}");
            if let Some(rest) = long.strip_prefix(*short) {
                assert_eq!(tree.extend(at, rest), Some(to));
            }
        }
    }
}

#[test]
fn what_nobody_saw_has_no_place() {
    let tree = Tree::new(vec![b"abc", b"abd"]);
    for text in [&b"b"[..], b"abe", b"abcd", b"ac"] {
        assert_eq!(tree.extend(EMPTY, text), None);
    }
}

#[test]
fn the_way_up_meets_every_prefix_once() {
    let tree = Tree::new(vec![b"abcd", b"abxy", b"a"]);
    let leaf = tree.extend(EMPTY, b"abxy").expect("seen");
    for end in 0..=4 {
        let place = tree.extend(EMPTY, &b"abxy"[..end]).expect("seen");
        let met = tree.above(leaf).filter(|(a, b)| *a <= place && place <= *b).count();
        assert_eq!(met, 1, "{end}");
    }
}
