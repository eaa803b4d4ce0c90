//! The hash map for state that must be equal on all replicas and in all runs.

/// A hash map whose order depends only on its insertions and removals. It generates much less
/// machine code than a `BTreeMap`.
pub type Map<K, V> = indexmap::IndexMap<K, V, foldhash::fast::FixedState>;
