//! A radix tree of one key's *observed* values: those that a get returned or a compare-and-swap
//! expected.
//!
//! The linearization search only needs to know whether the current value can still become an
//! observed one, so it represents a value as a position in this tree. An append descends, a put
//! restarts at the root, and a value outside the tree is unobserved.

/// A prefix of an observed value: `depth` bytes long, and ending on the edge into `node`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Prefix {
    node: u32,
    depth: u32,
}

/// The empty value.
pub(crate) const EMPTY_PREFIX: Prefix = Prefix { node: 0, depth: 0 };

#[derive(Debug, Default)]
struct Node<'a> {
    parent: u32,
    /// Bytes on the edge from the parent.
    label: &'a [u8],
    /// Number of bytes from the root to this node.
    depth: u32,
    children: Vec<Child>,
    /// The subtree of this node has the preorder numbers `enter..exit`.
    enter: u32,
    exit: u32,
}

/// The edge from a node to one of its children.
#[derive(Debug)]
struct Child {
    /// The first byte of the child's label.
    first_byte: u8,
    node: u32,
}

impl Node<'_> {
    fn child(&self, first: u8) -> Option<u32> {
        self.children.iter().find(|child| child.first_byte == first).map(|child| child.node)
    }
}

/// A prefix tree with byte strings on its edges.
#[derive(Debug)]
pub(crate) struct PrefixTree<'a> {
    nodes: Vec<Node<'a>>,
}

impl<'a> PrefixTree<'a> {
    /// Builds the tree of the `observed` values.
    pub(crate) fn new(mut observed: Vec<&'a [u8]>) -> Self {
        // Insert long values first, so that their prefixes need no extra nodes.
        observed.sort_unstable_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        observed.dedup();
        let mut tree = Self { nodes: vec![Node::default()] };
        for value in observed {
            tree.insert(value);
        }
        tree.number_nodes();
        tree
    }

    fn insert(&mut self, mut value: &'a [u8]) {
        let mut node = 0u32;
        while let Some(first) = value.first() {
            let Some(child) = self.nodes[node as usize].child(*first) else {
                self.add_leaf(node, value);
                return;
            };

            let label = self.nodes[child as usize].label;
            let common = common_prefix_len(label, value);
            if common == value.len() {
                return;
            }
            node = if common == label.len() { child } else { self.split(child, common) };
            value = &value[common..];
        }
    }

    fn add_leaf(&mut self, parent: u32, label: &'a [u8]) {
        let depth = self.nodes[parent as usize].depth + to_u32(label.len());
        let node = to_u32(self.nodes.len());
        self.nodes.push(Node { parent, label, depth, ..Node::default() });
        self.nodes[parent as usize].children.push(Child { first_byte: label[0], node });
    }

    /// Splits the edge into `lower` after `offset` bytes, and returns the new node.
    fn split(&mut self, lower: u32, offset: usize) -> u32 {
        let middle = to_u32(self.nodes.len());
        let Node { parent, label, .. } = self.nodes[lower as usize];
        let depth = self.nodes[parent as usize].depth + to_u32(offset);
        let children = vec![Child { first_byte: label[offset], node: lower }];
        self.nodes.push(Node {
            parent,
            label: &label[..offset],
            depth,
            children,
            ..Node::default()
        });

        for child in &mut self.nodes[parent as usize].children {
            if child.first_byte == label[0] {
                child.node = middle;
            }
        }
        let lower = &mut self.nodes[lower as usize];
        lower.parent = middle;
        lower.label = &label[offset..];
        middle
    }

    /// Numbers the nodes in preorder, so that an ancestor test takes constant time.
    fn number_nodes(&mut self) {
        let mut next = 0u32;
        // Each entry has a node, and the number of its children that were already visited.
        let mut stack = vec![(0u32, 0usize)];
        while let Some((node, visited)) = stack.pop() {
            let current = &mut self.nodes[node as usize];
            if visited == 0 {
                current.enter = next;
                next += 1;
            }
            match current.children.get(visited) {
                Some(child) => stack.extend([(node, visited + 1), (child.node, 0)]),
                None => current.exit = next,
            }
        }
    }

    /// Appends `suffix` to `from`. Returns `None` if no observed value starts with the result.
    pub(crate) fn extend(&self, from: Prefix, mut suffix: &[u8]) -> Option<Prefix> {
        let Prefix { mut node, mut depth } = from;
        while let Some(first) = suffix.first() {
            let current = &self.nodes[node as usize];
            let remaining = (current.depth - depth) as usize;
            if remaining == 0 {
                node = current.child(*first)?;
                continue;
            }

            let step = remaining.min(suffix.len());
            let offset = current.label.len() - remaining;
            if current.label[offset..offset + step] != suffix[..step] {
                return None;
            }
            depth += to_u32(step);
            suffix = &suffix[step..];
        }
        Some(Prefix { node, depth })
    }

    /// Returns whether `short` is a prefix of `long` or equal to it.
    pub(crate) fn is_prefix(&self, short: Prefix, long: Prefix) -> bool {
        let ancestor = &self.nodes[short.node as usize];
        let descendant = &self.nodes[long.node as usize];
        short.depth <= long.depth
            && ancestor.enter <= descendant.enter
            && descendant.enter < ancestor.exit
    }

    /// Returns all prefixes of `from`, as one inclusive range per edge on the path to the root.
    pub(crate) fn ancestor_ranges(
        &self,
        from: Prefix,
    ) -> impl Iterator<Item = (Prefix, Prefix)> + '_ {
        let mut next = Some(from);
        std::iter::from_fn(move || {
            let long = next?;
            let parent = self.nodes[long.node as usize].parent;
            next = (long.node != 0)
                .then(|| Prefix { node: parent, depth: self.nodes[parent as usize].depth });
            Some((Prefix { depth: 0, ..long }, long))
        })
    }
}

/// Returns the length of the longest common prefix.
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let length = a.len().min(b.len());
    // Fast path: most slices are equal, and a slice comparison is much faster than a loop.
    if a[..length] == b[..length] {
        return length;
    }
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Converts a node index or depth. Both are bounded by the size of the observed values.
fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("one key's observed values total less than 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::{EMPTY_PREFIX, PrefixTree};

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
}
