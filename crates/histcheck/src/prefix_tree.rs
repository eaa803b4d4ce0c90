//! The tree of everything anybody ever saw under one key.
//!
//! A search for an order does not need the value of a key, only whether some answer still to come
//! can be explained from it. So a value is a *place* in the tree of all values that answers name:
//! appending walks down, putting starts at the root, and whoever leaves the tree has a value that
//! nobody ever saw. Places are exact: no hash stands in for bytes.

/// A value that is a prefix of something somebody saw: this many bytes, ending in this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Prefix {
    node: u32,
    depth: u32,
}

/// The empty value, a prefix of all.
pub(crate) const EMPTY_PREFIX: Prefix = Prefix { node: 0, depth: 0 };

#[derive(Debug, Default)]
struct Node<'a> {
    parent: u32,
    /// The bytes between the parent and here.
    label: &'a [u8],
    /// Bytes from the root to here.
    depth: u32,
    /// First byte of each child's label.
    children: Vec<(u8, u32)>,
    /// This node and everything below it are numbered `enter..exit`.
    enter: u32,
    exit: u32,
}

impl Node<'_> {
    fn child(&self, first: u8) -> Option<u32> {
        self.children.iter().find(|(byte, _)| *byte == first).map(|(_, node)| *node)
    }
}

/// A prefix tree with bytes on its edges.
#[derive(Debug)]
pub(crate) struct PrefixTree<'a> {
    nodes: Vec<Node<'a>>,
}

impl<'a> PrefixTree<'a> {
    /// The tree of these values.
    pub(crate) fn new(mut observed: Vec<&'a [u8]>) -> Self {
        // Longest first: then a prefix of another value ends inside an edge and costs no node.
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
        self.nodes[parent as usize].children.push((label[0], node));
    }

    /// Puts a new node into the edge above `lower`, `offset` bytes down.
    fn split(&mut self, lower: u32, offset: usize) -> u32 {
        let middle = to_u32(self.nodes.len());
        let Node { parent, label, .. } = self.nodes[lower as usize];
        let depth = self.nodes[parent as usize].depth + to_u32(offset);
        let children = vec![(label[offset], lower)];
        self.nodes.push(Node {
            parent,
            label: &label[..offset],
            depth,
            children,
            ..Node::default()
        });
        for (byte, child) in &mut self.nodes[parent as usize].children {
            if *byte == label[0] {
                *child = middle;
            }
        }
        let lower = &mut self.nodes[lower as usize];
        lower.parent = middle;
        lower.label = &label[offset..];
        middle
    }

    /// Numbers the nodes so that *is below* becomes a comparison.
    fn number_nodes(&mut self) {
        let mut next = 0u32;
        let mut stack = vec![(0u32, 0usize)];
        while let Some((node, visited)) = stack.pop() {
            let current = &mut self.nodes[node as usize];
            if visited == 0 {
                current.enter = next;
                next += 1;
            }
            match current.children.get(visited) {
                Some((_, child)) => stack.extend([(node, visited + 1), (*child, 0)]),
                None => current.exit = next,
            }
        }
    }

    /// The value at `from` with `suffix` added; `None` if nobody ever saw its like.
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

    /// Whether the value at `short` is a prefix of the one at `long`, or the same.
    pub(crate) fn is_prefix(&self, short: Prefix, long: Prefix) -> bool {
        let (ancestor, descendant) =
            (&self.nodes[short.node as usize], &self.nodes[long.node as usize]);
        short.depth <= long.depth
            && ancestor.enter <= descendant.enter
            && descendant.enter < ancestor.exit
    }

    /// All places from `from` up to the root that share an edge, as ranges from short to long.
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

/// How many leading bytes two texts share.
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let length = a.len().min(b.len());
    // Comparing whole slices is many times faster than byte by byte, and most are equal.
    if a[..length] == b[..length] {
        return length;
    }
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Nodes and depths are bounded by the bytes of one history file's lines, far below 4 GiB.
fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("the answers under one key have less than 4 GiB")
}
