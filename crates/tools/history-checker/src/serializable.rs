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
pub enum TxnVerdict {
    /// The history is strictly serializable. Holds the number of committed transactions checked.
    Ok(usize),
    /// The history is not strictly serializable. Holds a description of the anomaly.
    Illegal(String),
    /// No anomaly was found, but this many transactions have steps that cannot be checked. This is
    /// neither a pass nor a violation.
    Incomplete(usize),
}

/// A violation of strict serializability.
pub(crate) struct Anomaly {
    pub(crate) description: String,
    /// The ids of the transactions involved. In a cycle, each has its dependency on the next.
    pub(crate) txns: Vec<(u64, Option<Dependency>)>,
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
    /// Each read's transaction, key and result, without that transaction's own appends.
    reads: Vec<(usize, Key<'a>, Vec<Element>)>,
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
/// [`TxnVerdict::Incomplete`].
#[must_use]
pub fn check_serializable(history: &[Operation]) -> TxnVerdict {
    try_check(history).unwrap_or_else(|anomaly| TxnVerdict::Illegal(anomaly.description))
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
                    keys.extend(is_skipped.then_some(step.key.as_slice()));
                }
            }
            Invocation::Get { .. } => {}
            _ => keys.extend(operation.key().filter(|_| may_have_applied)),
        }
    }
    keys
}

/// Checks like [`check_serializable`], but returns a violation as an error with its transactions.
pub(crate) fn try_check(history: &[Operation]) -> Result<TxnVerdict, Anomaly> {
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
    let (edges, nodes) = checker.dependency_graph();
    if let Some(cycle) = find_cycle(&edges, nodes, checker.txns.len()) {
        return Err(checker.describe_cycle(&cycle));
    }
    let is_committed = |operation: &&&Operation| matches!(operation.outcome, Completion::Ok(_));
    let is_incomplete = |txn: &usize| {
        checker.txns[*txn].outcome != Completion::Fail
            && !checker.steps(*txn).iter().all(|step| checker.can_check(step))
    };
    Ok(match (0..checker.txns.len()).filter(is_incomplete).count() {
        0 => TxnVerdict::Ok(checker.txns.iter().filter(is_committed).count()),
        count => TxnVerdict::Incomplete(count),
    })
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
        Anomaly { description, txns: ids.into_iter().map(|id| (id, None)).collect() }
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
        if !matches!(self.txns[txn].outcome, Completion::Ok(_)) {
            return Ok(());
        }
        let mut own_appends: BTreeMap<Key<'_>, Vec<Element>> = BTreeMap::new();
        for step in self.steps(txn) {
            let key = step.key.as_slice();
            match step.kind {
                _ if self.skipped_keys.contains(key) => {}
                StepKind::Write | StepKind::Add | StepKind::Condition => {}
                StepKind::Append => {
                    own_appends.entry(key).or_default().extend(parse_element(&step.value));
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
                    self.reads.push((txn, key, observed));
                }
            }
        }
        Ok(())
    }

    /// Checks that each read is a prefix of the longest one, and shows no intermediate, aborted,
    /// duplicate or unwritten element.
    fn check_reads(&self) -> Result<(), Anomaly> {
        for (txn, key, observed) in &self.reads {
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
            if let Some(append) = last.filter(|append| append.is_intermediate) {
                let text = format!("{reader} read an intermediate state: {observed:?}");
                return Err(self.anomaly(&[append.txn, *txn], text));
            }
        }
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

    /// Returns the adjacency lists and the number of nodes. The transactions come first, then one
    /// node per return time.
    fn dependency_graph(&self) -> (Vec<Vec<(usize, Dependency)>>, usize) {
        let count = self.txns.len();
        let mut edges = vec![Vec::new(); count];
        let writer = |key: Key<'a>, element: &Element| self.appends[&(key, element.clone())].txn;
        // A transaction of unknown outcome has committed if a read observed any of its appends.
        let mut observed_writers = BTreeSet::new();
        for (key, list) in &self.lists {
            observed_writers.extend(list.iter().map(|element| writer(key, element)));
        }
        // Committed appends that no read observed must follow all observed ones.
        let mut unobserved: BTreeMap<Key<'_>, Vec<usize>> = BTreeMap::new();
        for ((key, element), append) in &self.appends {
            let is_committed = matches!(self.txns[append.txn].outcome, Completion::Ok(_))
                || observed_writers.contains(&append.txn);
            if is_committed && !self.lists.get(key).is_some_and(|list| list.contains(element)) {
                unobserved.entry(key).or_default().push(append.txn);
            }
        }
        for (key, list) in &self.lists {
            for pair in list.windows(2) {
                edges[writer(key, &pair[0])].push((writer(key, &pair[1]), Dependency::WriteWrite));
            }
            if let Some(last) = list.last() {
                let later = unobserved.get(key).into_iter().flatten();
                edges[writer(key, last)].extend(later.map(|txn| (*txn, Dependency::WriteWrite)));
            }
        }
        for (txn, key, observed) in &self.reads {
            if let Some(last) = observed.last() {
                edges[writer(key, last)].push((*txn, Dependency::WriteRead));
            }
            match self.lists[key].get(observed.len()) {
                Some(next) => edges[*txn].push((writer(key, next), Dependency::ReadWrite)),
                None => {
                    let later = unobserved.get(key).into_iter().flatten();
                    edges[*txn].extend(later.map(|later| (*later, Dependency::ReadWrite)));
                }
            }
        }
        let nodes = self.add_real_time_edges(&mut edges);
        for (from, list) in edges.iter_mut().enumerate() {
            list.retain(|(to, _)| *to != from);
            list.sort_unstable();
            list.dedup();
        }
        (edges, nodes)
    }

    /// Adds the real-time order and returns the number of nodes. A chain with one node per return
    /// time avoids a quadratic number of edges.
    fn add_real_time_edges(&self, edges: &mut Vec<Vec<(usize, Dependency)>>) -> usize {
        let is_committed = |txn: &usize| matches!(self.txns[*txn].outcome, Completion::Ok(_));
        let ends = (0..self.txns.len()).filter(is_committed);
        let mut ends: Vec<_> =
            ends.filter_map(|txn| Some((self.txns[txn].return_time?, txn))).collect();
        ends.sort_unstable();
        let chain_start = edges.len();
        for (index, (_, txn)) in ends.iter().enumerate() {
            edges[*txn].push((chain_start + index, Dependency::RealTime));
            let next =
                (index + 1 < ends.len()).then_some((chain_start + index + 1, Dependency::RealTime));
            edges.push(next.into_iter().collect());
        }
        for (txn, operation) in self.txns.iter().enumerate() {
            let returned_earlier = ends.partition_point(|(end, _)| *end < operation.call_time);
            if returned_earlier > 0 {
                edges[chain_start + returned_earlier - 1].push((txn, Dependency::RealTime));
            }
        }
        edges.len()
    }

    fn describe_cycle(&self, cycle: &[(usize, Dependency)]) -> Anomaly {
        let mut txns = Vec::new();
        let mut text = String::from("no order explains these transactions:");
        for (txn, dependency) in cycle {
            let Some(operation) = self.txns.get(*txn) else { continue };
            txns.push((operation.id, Some(*dependency)));
            let relation = dependency.phrase();
            let steps = self.steps(*txn).iter();
            let steps: Vec<String> = steps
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

/// Returns a short cycle, as nodes with their outgoing edges, or `None` if the graph is acyclic.
/// The first `txns` nodes are transactions, and the rest are return times.
fn find_cycle(
    edges: &[Vec<(usize, Dependency)>],
    nodes: usize,
    txns: usize,
) -> Option<Vec<(usize, Dependency)>> {
    // Repeatedly remove nodes without incoming edges, which cannot be on a cycle (Kahn's
    // algorithm).
    let mut in_degree = vec![0_u32; nodes];
    for (to, _) in edges.iter().flatten() {
        in_degree[*to] += 1;
    }
    let mut sources: Vec<usize> = (0..nodes).filter(|node| in_degree[*node] == 0).collect();
    let mut remaining = nodes;
    while let Some(node) = sources.pop() {
        remaining -= 1;
        for (to, _) in &edges[node] {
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
fn txn_on_cycle(
    edges: &[Vec<(usize, Dependency)>],
    txns: usize,
    is_remaining: impl Fn(usize) -> bool,
) -> usize {
    let mut remaining = (0..edges.len()).filter(|node| is_remaining(*node));
    let mut predecessors = vec![None; edges.len()];
    for from in remaining.clone() {
        for (to, _) in &edges[from] {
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
    edges: &[Vec<(usize, Dependency)>],
    start: usize,
    is_remaining: impl Fn(usize) -> bool,
) -> Option<Vec<(usize, Dependency)>> {
    let mut parents: BTreeMap<usize, (usize, Dependency)> = BTreeMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(node) = queue.pop_front() {
        for (to, dependency) in edges[node].iter().filter(|(to, _)| is_remaining(*to)) {
            if parents.contains_key(to) {
                continue;
            }
            parents.insert(*to, (node, *dependency));
            if *to != start {
                queue.push_back(*to);
                continue;
            }
            let mut path = vec![(node, *dependency)];
            while let Some((index, _)) = path.last().copied().filter(|(index, _)| *index != start) {
                path.push(parents[&index]);
            }
            path.reverse();
            return Some(path);
        }
    }
    None
}
