//! The strict serializability check for list-append transactions.
//!
//! Appended elements are unique, so each list that was read reveals the order of its writers
//! (Kingsbury and Alvaro, *Elle*, 2020). This gives four ways in which T1 must precede T2:
//!
//! ```text
//! write-write   T1 appended 3, T2 appended 5, and a read returned [3 5]
//! write-read    T1 appended 3, and T2 read [3]
//! read-write    T1 read [3], and T2 appended 5 after the 3
//! real-time     T1 returned before T2 was called
//! ```
//!
//! A cycle of these dependencies is a violation. Without one, a topological sort gives a serial
//! order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{Completion, Invocation, Operation, StepKind, history::quote};

/// The reason why a transaction T1 must precede a transaction T2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// T1's append precedes T2's in a list.
    WriteWrite,
    /// T2 read a list that ends with T1's append.
    WriteRead,
    /// T1 read a list without T2's append (an anti-dependency).
    ReadWrite,
    /// T1 returned before T2 was called.
    RealTime,
}

impl Dependency {
    /// Returns the words between T1 and T2 in a sentence.
    pub(crate) fn phrase(self) -> &'static str {
        match self {
            Self::WriteWrite => "appended before",
            Self::WriteRead => "was seen by",
            Self::ReadWrite => "did not see",
            Self::RealTime => "ended before",
        }
    }
}

/// The result of [`check_serializable`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Serializability {
    /// The history is strictly serializable. Holds the number of committed transactions checked.
    Ok(usize),
    /// The history is not strictly serializable. Holds a description of the anomaly.
    Illegal(String),
    /// No anomaly was found, but this many transactions have steps that cannot be checked. This is
    /// neither a pass nor a violation.
    Incomplete(usize),
}

/// A violation of strict serializability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// The text of [`Serializability::Illegal`].
    pub description: String,
    /// The transactions involved. Those of a cycle are in its order.
    pub txns: Vec<InvolvedTxn>,
}

/// A transaction that is part of an [`Anomaly`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvolvedTxn {
    /// The [id](Operation::id) of the transaction.
    pub id: u64,
    /// Why it must precede the next transaction, if the anomaly is a cycle.
    pub dependency: Option<Dependency>,
}

/// An edge of the dependency graph, in the list of the node that must come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    to: usize,
    dependency: Dependency,
}

/// A node on a path through the graph, and the kind of edge by which the path leaves it.
#[derive(Clone, Copy)]
struct Hop {
    from: usize,
    dependency: Dependency,
}

type Key<'a> = &'a [u8];
type Element = String;

/// The origin of a list element.
#[derive(Clone, Debug)]
struct Append {
    txn: usize,
    /// The element that the same transaction appended to the same key just before.
    previous: Option<Element>,
    /// Whether the same transaction appended to the same key again afterwards.
    is_intermediate: bool,
}

/// A read of a committed transaction.
struct ListRead<'a> {
    txn: usize,
    key: Key<'a>,
    /// The result, without the transaction's own appends.
    observed: Vec<Element>,
}

#[derive(Default)]
struct Checker<'a> {
    txns: Vec<&'a Operation>,
    /// The keys whose steps are skipped, because they do not hold lists of unique elements.
    skipped_keys: BTreeSet<Key<'a>>,
    /// The origin of each element of each key.
    appends: BTreeMap<(Key<'a>, Element), Append>,
    /// The longest list read from each key.
    lists: BTreeMap<Key<'a>, Vec<Element>>,
    /// The transaction that read each of `lists`, unless that list is empty.
    list_readers: BTreeMap<Key<'a>, usize>,
    reads: Vec<ListRead<'a>>,
}

fn parse_list(value: &serde_json::Value) -> Option<Vec<Element>> {
    match value {
        serde_json::Value::Null => Some(Vec::new()),
        serde_json::Value::Array(list) => list.iter().map(parse_element).collect(),
        _ => None,
    }
}

fn parse_element(value: &serde_json::Value) -> Option<Element> {
    match value {
        serde_json::Value::String(text) => Some(text.clone()),
        serde_json::Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Checks the list reads and appends of all transactions for strict serializability.
///
/// Other kinds of steps are skipped, as are keys that are written other than by appending unique
/// elements. If a step was skipped and no anomaly is found, the verdict is
/// [`Serializability::Incomplete`].
#[must_use]
pub fn check_serializable(history: &[Operation]) -> Serializability {
    try_check_serializable(history)
        .unwrap_or_else(|anomaly| Serializability::Illegal(anomaly.description))
}

/// Returns the keys that are written other than by a transaction that appends a unique element.
fn keys_without_lists(history: &[Operation]) -> BTreeSet<Key<'_>> {
    let mut keys = BTreeSet::new();
    let mut elements = BTreeSet::new();
    for operation in history {
        let may_have_applied = operation.outcome != Completion::Fail;
        match &operation.action {
            Invocation::Txn { steps } => {
                for step in steps.iter().filter(|step| step.kind.is_write()) {
                    let is_skipped = match (step.kind, parse_element(&step.value)) {
                        (StepKind::Append, Some(element)) => !elements.insert((&step.key, element)),
                        _ => may_have_applied,
                    };
                    if is_skipped {
                        keys.insert(step.key.as_slice());
                    }
                }
            }
            Invocation::Get { .. } => {}
            _ => {
                if may_have_applied && let Some(key) = operation.key() {
                    keys.insert(key);
                }
            }
        }
    }
    keys
}

/// Checks like [`check_serializable`], for a caller that explains a violation in its own words.
///
/// # Errors
///
/// The violation with its transactions, in place of [`Serializability::Illegal`].
pub fn try_check_serializable(history: &[Operation]) -> Result<Serializability, Anomaly> {
    let txns =
        history.iter().filter(|operation| matches!(operation.action, Invocation::Txn { .. }));
    let skipped_keys = keys_without_lists(history);
    let mut checker = Checker { txns: txns.collect(), skipped_keys, ..Checker::default() };
    for txn in 0..checker.txns.len() {
        checker.record_appends(txn);
    }
    for txn in 0..checker.txns.len() {
        checker.record_reads(txn)?;
    }

    checker.check_reads()?;
    checker.check_lists()?;
    if let Some(cycle) = find_cycle(&checker.dependency_graph(), checker.txns.len()) {
        return Err(checker.describe_cycle(&cycle));
    }

    let txns = 0..checker.txns.len();
    let incomplete = txns.clone().filter(|txn| checker.is_incomplete(*txn)).count();
    if incomplete > 0 {
        return Ok(Serializability::Incomplete(incomplete));
    }
    Ok(Serializability::Ok(txns.filter(|txn| checker.is_committed(*txn)).count()))
}

impl<'a> Checker<'a> {
    fn steps(&self, txn: usize) -> &'a [crate::TxnStep] {
        match &self.txns[txn].action {
            Invocation::Txn { steps } => steps,
            _ => &[],
        }
    }

    fn anomaly(&self, txns: &[usize], description: String) -> Anomaly {
        let ids: BTreeSet<u64> = txns.iter().map(|txn| self.txns[*txn].id).collect();
        let txns = ids.into_iter().map(|id| InvolvedTxn { id, dependency: None }).collect();
        Anomaly { description, txns }
    }

    /// Returns whether the client has learned that the transaction committed.
    fn is_committed(&self, txn: usize) -> bool {
        matches!(self.txns[txn].outcome, Completion::Ok(_))
    }

    /// Returns whether the transaction may have committed, and has a step that cannot be checked.
    fn is_incomplete(&self, txn: usize) -> bool {
        self.txns[txn].outcome != Completion::Fail
            && !self.steps(txn).iter().all(|step| self.can_check(step))
    }

    fn can_check(&self, step: &crate::TxnStep) -> bool {
        let is_list_step = match step.kind {
            StepKind::Read => parse_list(&step.value).is_some(),
            kind => kind == StepKind::Append,
        };
        is_list_step && !self.skipped_keys.contains(step.key.as_slice())
    }

    fn record_appends(&mut self, txn: usize) {
        let mut last: BTreeMap<Key<'_>, Element> = BTreeMap::new();
        for step in self.steps(txn).iter().filter(|step| step.kind == StepKind::Append) {
            let Some(element) = parse_element(&step.value) else { continue };
            let key = step.key.as_slice();
            let previous = last.insert(key, element.clone());
            let append = Append { txn, previous: previous.clone(), is_intermediate: false };
            self.appends.insert((key, element), append);
            if let Some(earlier) = previous
                && let Some(append) = self.appends.get_mut(&(key, earlier))
            {
                append.is_intermediate = true;
            }
        }
    }

    fn record_reads(&mut self, txn: usize) -> Result<(), Anomaly> {
        if !self.is_committed(txn) {
            return Ok(());
        }

        let mut own_appends: BTreeMap<Key<'_>, Vec<Element>> = BTreeMap::new();
        for step in self.steps(txn) {
            let key = step.key.as_slice();
            match step.kind {
                _ if self.skipped_keys.contains(key) => {}
                StepKind::Write | StepKind::Add | StepKind::Condition => {}
                StepKind::Append => {
                    if let Some(element) = parse_element(&step.value) {
                        own_appends.entry(key).or_default().push(element);
                    }
                }
                StepKind::Read => {
                    let Some(mut observed) = parse_list(&step.value) else { continue };
                    let list = self.lists.entry(key).or_default();
                    if observed.len() > list.len() {
                        *list = observed.clone();
                        self.list_readers.insert(key, txn);
                    }

                    let own_suffix = own_appends.get(key).map_or(&[][..], Vec::as_slice);
                    if !observed.ends_with(own_suffix) {
                        let reader = self.txns[txn];
                        let key = quote(key);
                        let text =
                            format!("{reader} did not see its own appends to {key}: {observed:?}");
                        return Err(self.anomaly(&[txn], text));
                    }
                    observed.truncate(observed.len() - own_suffix.len());
                    self.reads.push(ListRead { txn, key, observed });
                }
            }
        }
        Ok(())
    }

    /// Checks that each read is a prefix of the longest one. A read must also not end with the
    /// reader's own later append, or with an intermediate one.
    fn check_reads(&self) -> Result<(), Anomaly> {
        for ListRead { txn, key, observed } in &self.reads {
            let reader = self.txns[*txn];
            let list = &self.lists[key];
            if !list.starts_with(observed) {
                let txns = [*txn, self.list_readers[key]];
                let key = quote(key);
                let text = format!(
                    "{reader} read {key} as {observed:?}, which is not a prefix of {list:?}"
                );
                return Err(self.anomaly(&txns, text));
            }

            let last = observed.last().and_then(|last| self.appends.get(&(*key, last.clone())));
            // Checking the last element suffices. If the reader's own append is earlier in the
            // list, the dependency graph has a cycle.
            if last.is_some_and(|append| append.txn == *txn) {
                let text = format!("{reader} read its own later append: {observed:?}");
                return Err(self.anomaly(&[*txn], text));
            }
            if let Some(append) = last
                && append.is_intermediate
            {
                let text = format!("{reader} read an intermediate state: {observed:?}");
                return Err(self.anomaly(&[append.txn, *txn], text));
            }
        }
        Ok(())
    }

    /// Checks that the longest list of each key has no unwritten, aborted or duplicate element. It
    /// must also have the appends of each transaction together and in order.
    fn check_lists(&self) -> Result<(), Anomaly> {
        for (key, list) in &self.lists {
            for (index, element) in list.iter().enumerate() {
                let key_name = quote(key);
                let reader = self.list_readers[key];
                let Some(append) = self.appends.get(&(*key, element.clone())) else {
                    let text = format!("{key_name} has {element}, which was never appended");
                    return Err(self.anomaly(&[reader], text));
                };

                let writer = self.txns[append.txn];
                let txns = [append.txn, reader];
                if writer.outcome == Completion::Fail {
                    let text = format!("{key_name} has {element} of {writer}, which aborted");
                    return Err(self.anomaly(&txns, text));
                }
                if list[..index].contains(element) {
                    let text = format!("{key_name} has {element} twice: {writer}");
                    return Err(self.anomaly(&txns, text));
                }
                if append.previous.is_some() && append.previous.as_ref() != list[..index].last() {
                    let text = format!("{key_name} does not have the appends of {writer} in order");
                    return Err(self.anomaly(&txns, text));
                }
            }
        }
        Ok(())
    }

    /// Returns the transaction that appended `element`. `check_lists` has shown that there is one.
    fn writer(&self, key: Key<'a>, element: &Element) -> usize {
        self.appends[&(key, element.clone())].txn
    }

    /// Returns, for each key, the committed transactions whose append to it no read has observed.
    fn unobserved_writers(&self) -> BTreeMap<Key<'a>, Vec<usize>> {
        // A transaction of unknown outcome has committed if a read observed any of its appends.
        let mut observed_writers = BTreeSet::new();
        for (key, list) in &self.lists {
            observed_writers.extend(list.iter().map(|element| self.writer(key, element)));
        }

        let mut unobserved: BTreeMap<Key<'a>, Vec<usize>> = BTreeMap::new();
        for ((key, element), append) in &self.appends {
            let is_committed =
                self.is_committed(append.txn) || observed_writers.contains(&append.txn);
            if is_committed && !self.lists.get(key).is_some_and(|list| list.contains(element)) {
                unobserved.entry(key).or_default().push(append.txn);
            }
        }
        unobserved
    }

    /// Returns the edges that leave each node. The transactions come first, then one node per
    /// return time.
    fn dependency_graph(&self) -> Vec<Vec<Edge>> {
        let mut edges = vec![Vec::new(); self.txns.len()];
        let mut add = |from: usize, to, dependency| edges[from].push(Edge { to, dependency });
        let unobserved = self.unobserved_writers();

        // A list orders its writers. Appends that no read observed must follow all observed ones.
        for (key, list) in &self.lists {
            for pair in list.windows(2) {
                add(self.writer(key, &pair[0]), self.writer(key, &pair[1]), Dependency::WriteWrite);
            }
            if let Some(last) = list.last() {
                for later in unobserved.get(key).into_iter().flatten() {
                    add(self.writer(key, last), *later, Dependency::WriteWrite);
                }
            }
        }

        // A read follows the last append that it saw, and precedes the next append.
        for ListRead { txn, key, observed } in &self.reads {
            if let Some(last) = observed.last() {
                add(self.writer(key, last), *txn, Dependency::WriteRead);
            }
            if let Some(next) = self.lists[key].get(observed.len()) {
                add(*txn, self.writer(key, next), Dependency::ReadWrite);
            } else {
                for later in unobserved.get(key).into_iter().flatten() {
                    add(*txn, *later, Dependency::ReadWrite);
                }
            }
        }

        self.add_real_time_edges(&mut edges);
        for (from, list) in edges.iter_mut().enumerate() {
            list.retain(|edge| edge.to != from);
            list.sort_unstable();
            list.dedup();
        }
        edges
    }

    /// Adds the real-time order. A chain with one node per return time avoids a quadratic number of
    /// edges.
    fn add_real_time_edges(&self, edges: &mut Vec<Vec<Edge>>) {
        let edge_to = |to| Edge { to, dependency: Dependency::RealTime };
        let mut ends: Vec<(u64, usize)> = (0..self.txns.len())
            .filter(|txn| self.is_committed(*txn))
            .filter_map(|txn| Some((self.txns[txn].return_time?, txn)))
            .collect();
        ends.sort_unstable();

        // A transaction precedes its return time, and each return time precedes the next one.
        let chain_start = edges.len();
        for (index, (_, txn)) in ends.iter().enumerate() {
            let node = chain_start + index;
            edges[*txn].push(edge_to(node));
            let is_last = index + 1 == ends.len();
            edges.push(if is_last { Vec::new() } else { vec![edge_to(node + 1)] });
        }

        // A transaction follows the last return time before its call.
        for (txn, operation) in self.txns.iter().enumerate() {
            let returned_earlier = ends.partition_point(|(end, _)| *end < operation.call_time);
            if returned_earlier > 0 {
                edges[chain_start + returned_earlier - 1].push(edge_to(txn));
            }
        }
    }

    fn describe_cycle(&self, cycle: &[Hop]) -> Anomaly {
        let mut txns = Vec::new();
        let mut text = String::from("no order explains these transactions:");
        for hop in cycle {
            // The nodes of return times are left out.
            let Some(operation) = self.txns.get(hop.from) else { continue };
            txns.push(InvolvedTxn { id: operation.id, dependency: Some(hop.dependency) });

            let relation = hop.dependency.phrase();
            let steps: Vec<String> = self
                .steps(hop.from)
                .iter()
                .map(|step| format!("{} {:?} {}", quote(&step.key), step.kind, step.value))
                .collect();
            text.push_str(&format!("\n    {operation}: {}\n      {relation}", steps.join("; ")));
        }
        text.push_str(" the first");
        Anomaly { description: text, txns }
    }
}

/// Number of extra transactions from which to search for a shorter cycle. Affects only the report,
/// not the verdict.
const MAX_EXTRA_STARTS: usize = 64;

/// Returns a short cycle, or `None` if the graph is acyclic. The first `txns` nodes are
/// transactions, and the rest are return times.
fn find_cycle(edges: &[Vec<Edge>], txns: usize) -> Option<Vec<Hop>> {
    let nodes = edges.len();

    // Repeatedly remove nodes without incoming edges, which cannot be on a cycle (Kahn's
    // algorithm).
    let mut in_degree = vec![0_u32; nodes];
    for Edge { to, .. } in edges.iter().flatten() {
        in_degree[*to] += 1;
    }
    let mut sources: Vec<usize> = (0..nodes).filter(|node| in_degree[*node] == 0).collect();
    let mut remaining = nodes;
    while let Some(node) = sources.pop() {
        remaining -= 1;
        for Edge { to, .. } in &edges[node] {
            in_degree[*to] -= 1;
            if in_degree[*to] == 0 {
                sources.push(*to);
            }
        }
    }
    if remaining == 0 {
        return None;
    }

    // Each remaining node is on a cycle or merely downstream of one.
    let is_remaining = |node: usize| in_degree[node] > 0;
    let extra_starts = (0..txns).filter(|txn| is_remaining(*txn)).take(MAX_EXTRA_STARTS);
    extra_starts
        .chain([txn_on_cycle(edges, txns, is_remaining)])
        .filter_map(|start| shortest_cycle_through(edges, start, is_remaining))
        .min_by_key(Vec::len)
}

/// Returns a transaction on a cycle, in linear time, given the nodes that Kahn's algorithm left.
fn txn_on_cycle(edges: &[Vec<Edge>], txns: usize, is_remaining: impl Fn(usize) -> bool) -> usize {
    let mut remaining = (0..edges.len()).filter(|node| is_remaining(*node));
    let mut predecessors = vec![None; edges.len()];
    for from in remaining.clone() {
        for Edge { to, .. } in &edges[from] {
            predecessors[*to] = Some(from);
        }
    }

    // Every remaining node has a remaining predecessor, so a backward walk is on a cycle after
    // one step per node. That cycle has a transaction, because the return times only form a chain.
    std::iter::successors(remaining.next(), |node| predecessors[*node])
        .skip(edges.len())
        .find(|node| *node < txns)
        .expect("the remaining nodes contain a cycle")
}

/// Returns the shortest cycle through `start`, by breadth-first search.
fn shortest_cycle_through(
    edges: &[Vec<Edge>],
    start: usize,
    is_remaining: impl Fn(usize) -> bool,
) -> Option<Vec<Hop>> {
    // The hop by which the search has first reached each node.
    let mut parents: BTreeMap<usize, Hop> = BTreeMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(from) = queue.pop_front() {
        for &Edge { to, dependency } in &edges[from] {
            if !is_remaining(to) || parents.contains_key(&to) {
                continue;
            }
            parents.insert(to, Hop { from, dependency });
            if to == start {
                return Some(trace_cycle(&parents, start));
            }
            queue.push_back(to);
        }
    }
    None
}

/// Follows `parents` backward from `start` to `start`, and returns the hops in forward order.
fn trace_cycle(parents: &BTreeMap<usize, Hop>, start: usize) -> Vec<Hop> {
    let mut hop = parents[&start];
    let mut cycle = vec![hop];
    while hop.from != start {
        hop = parents[&hop.from];
        cycle.push(hop);
    }
    cycle.reverse();
    cycle
}
