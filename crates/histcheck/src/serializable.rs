//! Strict serializability: did every transaction happen at one moment between its call and its answer?
//!
//! The transactions append to lists and read them. Nobody appends the same thing twice, so a list that
//! somebody read tells in which order its writers came (Kingsbury and Alvaro, *Elle*, 2020). From that
//! follows who came before whom:
//!
//! ```text
//!   wrote before      T1 appended 3, T2 appended 5, and somebody saw [3 5]
//!   was seen by       T1 appended 3, T2 saw [3]
//!   did not see       T1 saw [3], T2 appended 5 behind it
//!   ended before      T1 was answered before T2 was asked
//! ```
//!
//! If these arrows go round in a circle, no order explains the history; if they do not, sorting along
//! them is one.

use std::collections::{BTreeMap, VecDeque};

use crate::{Action, Operation, Outcome, StepKind, history::quote};

/// How one transaction must have come before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// Its append stands before the other's.
    WriteWrite,
    /// The other saw what it appended last.
    WriteRead,
    /// It did not see what the other appended.
    ReadWrite,
    /// It was answered before the other was asked.
    RealTime,
}

/// What a check found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnVerdict {
    /// There is an order, over so many transactions that were answered.
    Ok(usize),
    /// There is none, and why.
    Illegal(String),
}

type Key<'a> = &'a [u8];
type Element = String;

/// One append.
#[derive(Clone, Copy, Debug)]
struct Append {
    txn: usize,
    /// Whether the same transaction appended more to the same key afterwards.
    is_intermediate: bool,
}

#[derive(Default)]
struct Checker<'a> {
    txns: Vec<&'a Operation>,
    /// Who appended what.
    appends: BTreeMap<(Key<'a>, Element), Append>,
    /// What each key has, as the longest read shows it.
    lists: BTreeMap<Key<'a>, Vec<Element>>,
    /// What was there before a transaction did something, as it saw it.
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

/// Looks for an order of all transactions that append to lists and read them. Other operations, and
/// transactions with other steps, are left out.
#[must_use]
pub fn check_serializable(history: &[Operation]) -> TxnVerdict {
    match try_check(history) {
        Ok(count) => TxnVerdict::Ok(count),
        Err(reason) => TxnVerdict::Illegal(reason),
    }
}

fn try_check(history: &[Operation]) -> Result<usize, String> {
    let mut checker = Checker::default();
    for operation in history {
        if let Action::Txn { steps } = &operation.action
            && steps.iter().all(|step| matches!(step.kind, StepKind::Read | StepKind::Append))
        {
            checker.txns.push(operation);
        }
    }
    for txn in 0..checker.txns.len() {
        checker.record_appends(txn)?;
    }
    for txn in 0..checker.txns.len() {
        checker.record_reads(txn)?;
    }
    checker.check_reads()?;
    let (edges, nodes) = checker.dependency_graph();
    if let Some(cycle) = find_cycle(&edges, nodes, checker.txns.len()) {
        return Err(checker.describe_cycle(&cycle));
    }
    let ok = |operation: &&&Operation| matches!(operation.outcome, Outcome::Ok(_));
    Ok(checker.txns.iter().filter(ok).count())
}

impl<'a> Checker<'a> {
    fn steps(&self, txn: usize) -> &'a [crate::TxnStep] {
        match &self.txns[txn].action {
            Action::Txn { steps } => steps,
            _ => &[],
        }
    }

    fn record_appends(&mut self, txn: usize) -> Result<(), String> {
        let mut last: BTreeMap<Key<'_>, Element> = BTreeMap::new();
        for step in self.steps(txn).iter().filter(|step| step.kind == StepKind::Append) {
            let Some(element) = parse_element(&step.value) else { continue };
            let key = step.key.as_slice();
            let duplicate =
                self.appends.insert((key, element.clone()), Append { txn, is_intermediate: false });
            if duplicate.is_some() {
                return Err(format!("{element} was appended to {} twice", quote(key)));
            }
            if let Some(earlier) = last.insert(key, element)
                && let Some(append) = self.appends.get_mut(&(key, earlier))
            {
                append.is_intermediate = true;
            }
        }
        Ok(())
    }

    fn record_reads(&mut self, txn: usize) -> Result<(), String> {
        if !matches!(self.txns[txn].outcome, Outcome::Ok(_)) {
            return Ok(());
        }
        let mut own_appends: BTreeMap<Key<'_>, Vec<Element>> = BTreeMap::new();
        for step in self.steps(txn) {
            let key = step.key.as_slice();
            match step.kind {
                StepKind::Append => {
                    own_appends.entry(key).or_default().extend(parse_element(&step.value))
                }
                _ => {
                    let Some(mut observed) = parse_list(&step.value) else { continue };
                    let list = self.lists.entry(key).or_default();
                    if observed.len() > list.len() {
                        *list = observed.clone();
                    }
                    let own_suffix = own_appends.get(key).map_or(&[][..], Vec::as_slice);
                    if !observed.ends_with(own_suffix) {
                        let (txn, key) = (self.txns[txn], quote(key));
                        return Err(format!(
                            "{txn} did not see its own appends to {key}: {observed:?}"
                        ));
                    }
                    observed.truncate(observed.len() - own_suffix.len());
                    self.reads.push((txn, key, observed));
                }
            }
        }
        Ok(())
    }

    /// Every read must be the beginning of the longest one, and made of what was really written.
    fn check_reads(&self) -> Result<(), String> {
        for (txn, key, observed) in &self.reads {
            let (reader, list) = (self.txns[*txn], &self.lists[key]);
            if !list.starts_with(observed) {
                let key = quote(key);
                return Err(format!(
                    "{reader} saw {key} as {observed:?}, somebody else as {list:?}"
                ));
            }
            if let Some(last) = observed.last()
                && self
                    .appends
                    .get(&(*key, last.clone()))
                    .is_some_and(|append| append.is_intermediate)
            {
                return Err(format!("{reader} saw a part of another transaction: {observed:?}"));
            }
        }
        for (key, list) in &self.lists {
            for (index, element) in list.iter().enumerate() {
                let key_name = quote(key);
                let Some(append) = self.appends.get(&(*key, element.clone())) else {
                    return Err(format!("{key_name} has {element}, which nobody appended"));
                };
                let writer = self.txns[append.txn];
                if writer.outcome == Outcome::Fail {
                    return Err(format!(
                        "{key_name} has {element} of {writer}, which did not happen"
                    ));
                }
                if list[..index].contains(element) {
                    return Err(format!("{key_name} has {element} twice: {writer}"));
                }
            }
        }
        Ok(())
    }

    /// All arrows, and how many nodes there are: transactions, then moments at which one ended.
    fn dependency_graph(&self) -> (Vec<Vec<(usize, Dependency)>>, usize) {
        let count = self.txns.len();
        let mut edges = vec![Vec::new(); count];
        // Appends that nobody saw, and that happened: behind all that somebody saw.
        let mut unobserved: BTreeMap<Key<'_>, Vec<usize>> = BTreeMap::new();
        for ((key, element), append) in &self.appends {
            let is_committed = matches!(self.txns[append.txn].outcome, Outcome::Ok(_));
            if is_committed && !self.lists.get(key).is_some_and(|list| list.contains(element)) {
                unobserved.entry(key).or_default().push(append.txn);
            }
        }
        let writer = |key: Key<'a>, element: &Element| self.appends[&(key, element.clone())].txn;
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

    /// Who ended before whom, with one node for each end instead of an arrow for each pair.
    fn add_real_time_edges(&self, edges: &mut Vec<Vec<(usize, Dependency)>>) -> usize {
        let is_committed = |txn: &usize| matches!(self.txns[*txn].outcome, Outcome::Ok(_));
        let ends = (0..self.txns.len()).filter(is_committed);
        let mut ends: Vec<_> =
            ends.filter_map(|txn| Some((self.txns[txn].return_time?, txn))).collect();
        ends.sort_unstable();
        let first = edges.len();
        for (index, (_, txn)) in ends.iter().enumerate() {
            edges[*txn].push((first + index, Dependency::RealTime));
            let next =
                (index + 1 < ends.len()).then_some((first + index + 1, Dependency::RealTime));
            edges.push(next.into_iter().collect());
        }
        for (txn, operation) in self.txns.iter().enumerate() {
            let returned_earlier = ends.partition_point(|(end, _)| *end < operation.call_time);
            if returned_earlier > 0 {
                edges[first + returned_earlier - 1].push((txn, Dependency::RealTime));
            }
        }
        edges.len()
    }

    fn describe_cycle(&self, cycle: &[(usize, Dependency)]) -> String {
        let mut text = String::from("no order explains these transactions:");
        for (txn, dependency) in cycle {
            let Some(operation) = self.txns.get(*txn) else { continue };
            let relation = match dependency {
                Dependency::WriteWrite => "appended before",
                Dependency::WriteRead => "was seen by",
                Dependency::ReadWrite => "did not see",
                Dependency::RealTime => "ended before",
            };
            let steps = self.steps(*txn).iter();
            let steps: Vec<String> = steps
                .map(|step| format!("{} {:?} {}", quote(&step.key), step.kind, step.value))
                .collect();
            text.push_str(&format!("\n    {operation}: {}\n      {relation}", steps.join("; ")));
        }
        text.push_str(" the first");
        text
    }
}

/// The shortest circle through some transaction, if there is any: each with its arrow to the next.
fn find_cycle(
    edges: &[Vec<(usize, Dependency)>],
    nodes: usize,
    txns: usize,
) -> Option<Vec<(usize, Dependency)>> {
    // What can be taken away because nothing leads to it is on no circle.
    let mut into = vec![0_u32; nodes];
    edges.iter().flatten().for_each(|(to, _)| into[*to] += 1);
    let mut sources: Vec<usize> = (0..nodes).filter(|node| into[*node] == 0).collect();
    let mut remaining = nodes;
    while let Some(node) = sources.pop() {
        remaining -= 1;
        for (to, _) in &edges[node] {
            into[*to] -= 1;
            if into[*to] == 0 {
                sources.push(*to);
            }
        }
    }
    if remaining == 0 {
        return None;
    }
    let is_remaining = |node: usize| into[node] > 0;
    let starts = (0..txns).filter(|txn| is_remaining(*txn)).take(64);
    starts
        .filter_map(|start| shortest_cycle_through(edges, start, is_remaining))
        .min_by_key(Vec::len)
}

/// The shortest way from a transaction back to itself.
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
