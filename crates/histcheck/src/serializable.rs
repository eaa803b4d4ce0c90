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

use crate::{Action, Operation, Outcome, Verb, history::shown};

/// How one transaction must have come before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Arrow {
    /// Its append stands before the other's.
    Wrote,
    /// The other saw what it appended last.
    Seen,
    /// It did not see what the other appended.
    Missed,
    /// It was answered before the other was asked.
    Ended,
}

/// What a check found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Serial {
    /// There is an order, over so many transactions that were answered.
    Ok(usize),
    /// There is none, and why.
    Illegal(String),
}

type Key<'a> = &'a [u8];
type Item = String;

/// One append.
#[derive(Clone, Copy, Debug)]
struct Written {
    txn: usize,
    /// Whether the same transaction appended more to the same key afterwards.
    more: bool,
}

#[derive(Default)]
struct Book<'a> {
    txns: Vec<&'a Operation>,
    /// Who appended what.
    written: BTreeMap<(Key<'a>, Item), Written>,
    /// What each key has, as the longest read shows it.
    lists: BTreeMap<Key<'a>, Vec<Item>>,
    /// What was there before a transaction did something, as it saw it.
    reads: Vec<(usize, Key<'a>, Vec<Item>)>,
}

fn items(with: &serde_json::Value) -> Option<Vec<Item>> {
    match with {
        serde_json::Value::Null => Some(Vec::new()),
        serde_json::Value::Array(all) => all.iter().map(item).collect(),
        _ => None,
    }
}

fn item(value: &serde_json::Value) -> Option<Item> {
    match value {
        serde_json::Value::String(text) => Some(text.clone()),
        serde_json::Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Looks for an order of all transactions that append to lists and read them. Other operations, and
/// transactions with other steps, are left out.
#[must_use]
pub fn serializable(history: &[Operation]) -> Serial {
    match judge(history) {
        Ok(count) => Serial::Ok(count),
        Err(why) => Serial::Illegal(why),
    }
}

fn judge(history: &[Operation]) -> Result<usize, String> {
    let mut book = Book::default();
    for operation in history {
        if let Action::Txn { steps } = &operation.action
            && steps.iter().all(|step| matches!(step.verb, Verb::Read | Verb::Append))
        {
            book.txns.push(operation);
        }
    }
    for txn in 0..book.txns.len() {
        book.write(txn)?;
    }
    for txn in 0..book.txns.len() {
        book.read(txn)?;
    }
    book.compare()?;
    let (arrows, nodes) = book.arrows();
    if let Some(circle) = circle(&arrows, nodes, book.txns.len()) {
        return Err(book.tell(&circle));
    }
    let ok = |operation: &&&Operation| matches!(operation.outcome, Outcome::Ok(_));
    Ok(book.txns.iter().filter(ok).count())
}

impl<'a> Book<'a> {
    fn steps(&self, txn: usize) -> &'a [crate::Step] {
        match &self.txns[txn].action {
            Action::Txn { steps } => steps,
            _ => &[],
        }
    }

    fn write(&mut self, txn: usize) -> Result<(), String> {
        let mut last: BTreeMap<Key<'_>, Item> = BTreeMap::new();
        for step in self.steps(txn).iter().filter(|step| step.verb == Verb::Append) {
            let Some(what) = item(&step.with) else { continue };
            let key = step.key.as_slice();
            let before = self.written.insert((key, what.clone()), Written { txn, more: false });
            if before.is_some() {
                return Err(format!("{what} was appended to {} twice", shown(key)));
            }
            if let Some(earlier) = last.insert(key, what)
                && let Some(written) = self.written.get_mut(&(key, earlier))
            {
                written.more = true;
            }
        }
        Ok(())
    }

    fn read(&mut self, txn: usize) -> Result<(), String> {
        if !matches!(self.txns[txn].outcome, Outcome::Ok(_)) {
            return Ok(());
        }
        let mut own: BTreeMap<Key<'_>, Vec<Item>> = BTreeMap::new();
        for step in self.steps(txn) {
            let key = step.key.as_slice();
            match step.verb {
                Verb::Append => own.entry(key).or_default().extend(item(&step.with)),
                _ => {
                    let Some(mut seen) = items(&step.with) else { continue };
                    let list = self.lists.entry(key).or_default();
                    if seen.len() > list.len() {
                        *list = seen.clone();
                    }
                    let mine = own.get(key).map_or(&[][..], Vec::as_slice);
                    if !seen.ends_with(mine) {
                        let (txn, key) = (self.txns[txn], shown(key));
                        return Err(format!(
                            "{txn} did not see its own appends to {key}: {seen:?}"
                        ));
                    }
                    seen.truncate(seen.len() - mine.len());
                    self.reads.push((txn, key, seen));
                }
            }
        }
        Ok(())
    }

    /// Every read must be the beginning of the longest one, and made of what was really written.
    fn compare(&self) -> Result<(), String> {
        for (txn, key, seen) in &self.reads {
            let (reader, list) = (self.txns[*txn], &self.lists[key]);
            if !list.starts_with(seen) {
                let key = shown(key);
                return Err(format!("{reader} saw {key} as {seen:?}, somebody else as {list:?}"));
            }
            if let Some(last) = seen.last()
                && self.written.get(&(*key, last.clone())).is_some_and(|written| written.more)
            {
                return Err(format!("{reader} saw a part of another transaction: {seen:?}"));
            }
        }
        for (key, list) in &self.lists {
            for (at, what) in list.iter().enumerate() {
                let key_name = shown(key);
                let Some(written) = self.written.get(&(*key, what.clone())) else {
                    return Err(format!("{key_name} has {what}, which nobody appended"));
                };
                let writer = self.txns[written.txn];
                if writer.outcome == Outcome::Fail {
                    return Err(format!("{key_name} has {what} of {writer}, which did not happen"));
                }
                if list[..at].contains(what) {
                    return Err(format!("{key_name} has {what} twice: {writer}"));
                }
            }
        }
        Ok(())
    }

    /// All arrows, and how many nodes there are: transactions, then moments at which one ended.
    fn arrows(&self) -> (Vec<Vec<(usize, Arrow)>>, usize) {
        let count = self.txns.len();
        let mut arrows = vec![Vec::new(); count];
        // Appends that nobody saw, and that happened: behind all that somebody saw.
        let mut unseen: BTreeMap<Key<'_>, Vec<usize>> = BTreeMap::new();
        for ((key, what), written) in &self.written {
            let happened = matches!(self.txns[written.txn].outcome, Outcome::Ok(_));
            if happened && !self.lists.get(key).is_some_and(|list| list.contains(what)) {
                unseen.entry(key).or_default().push(written.txn);
            }
        }
        let writer = |key: Key<'a>, what: &Item| self.written[&(key, what.clone())].txn;
        for (key, list) in &self.lists {
            for pair in list.windows(2) {
                arrows[writer(key, &pair[0])].push((writer(key, &pair[1]), Arrow::Wrote));
            }
            if let Some(last) = list.last() {
                let later = unseen.get(key).into_iter().flatten();
                arrows[writer(key, last)].extend(later.map(|txn| (*txn, Arrow::Wrote)));
            }
        }
        for (txn, key, seen) in &self.reads {
            if let Some(last) = seen.last() {
                arrows[writer(key, last)].push((*txn, Arrow::Seen));
            }
            match self.lists[key].get(seen.len()) {
                Some(next) => arrows[*txn].push((writer(key, next), Arrow::Missed)),
                None => {
                    let later = unseen.get(key).into_iter().flatten();
                    arrows[*txn].extend(later.map(|later| (*later, Arrow::Missed)));
                }
            }
        }
        let nodes = self.moments(&mut arrows);
        for (from, all) in arrows.iter_mut().enumerate() {
            all.retain(|(to, _)| *to != from);
            all.sort_unstable();
            all.dedup();
        }
        (arrows, nodes)
    }

    /// Who ended before whom, with one node for each end instead of an arrow for each pair.
    fn moments(&self, arrows: &mut Vec<Vec<(usize, Arrow)>>) -> usize {
        let answered = |txn: &usize| matches!(self.txns[*txn].outcome, Outcome::Ok(_));
        let ends = (0..self.txns.len()).filter(answered);
        let mut ends: Vec<_> = ends.filter_map(|txn| Some((self.txns[txn].finish?, txn))).collect();
        ends.sort_unstable();
        let first = arrows.len();
        for (at, (_, txn)) in ends.iter().enumerate() {
            arrows[*txn].push((first + at, Arrow::Ended));
            let next = (at + 1 < ends.len()).then_some((first + at + 1, Arrow::Ended));
            arrows.push(next.into_iter().collect());
        }
        for (txn, operation) in self.txns.iter().enumerate() {
            let before = ends.partition_point(|(end, _)| *end < operation.call);
            if before > 0 {
                arrows[first + before - 1].push((txn, Arrow::Ended));
            }
        }
        arrows.len()
    }

    fn tell(&self, circle: &[(usize, Arrow)]) -> String {
        let mut text = String::from("no order explains these transactions:");
        for (txn, arrow) in circle {
            let Some(operation) = self.txns.get(*txn) else { continue };
            let why = match arrow {
                Arrow::Wrote => "appended before",
                Arrow::Seen => "was seen by",
                Arrow::Missed => "did not see",
                Arrow::Ended => "ended before",
            };
            let steps = self.steps(*txn).iter();
            let steps: Vec<String> = steps
                .map(|step| format!("{} {:?} {}", shown(&step.key), step.verb, step.with))
                .collect();
            text.push_str(&format!("\n    {operation}: {}\n      {why}", steps.join("; ")));
        }
        text.push_str(" the first");
        text
    }
}

/// The shortest circle through some transaction, if there is any: each with its arrow to the next.
fn circle(
    arrows: &[Vec<(usize, Arrow)>],
    nodes: usize,
    txns: usize,
) -> Option<Vec<(usize, Arrow)>> {
    // What can be taken away because nothing leads to it is on no circle.
    let mut into = vec![0_u32; nodes];
    arrows.iter().flatten().for_each(|(to, _)| into[*to] += 1);
    let mut free: Vec<usize> = (0..nodes).filter(|node| into[*node] == 0).collect();
    let mut left = nodes;
    while let Some(node) = free.pop() {
        left -= 1;
        for (to, _) in &arrows[node] {
            into[*to] -= 1;
            if into[*to] == 0 {
                free.push(*to);
            }
        }
    }
    if left == 0 {
        return None;
    }
    let on = |node: usize| into[node] > 0;
    let starts = (0..txns).filter(|txn| on(*txn)).take(64);
    starts.filter_map(|start| way_round(arrows, start, on)).min_by_key(Vec::len)
}

/// The shortest way from a transaction back to itself.
fn way_round(
    arrows: &[Vec<(usize, Arrow)>],
    start: usize,
    on: impl Fn(usize) -> bool,
) -> Option<Vec<(usize, Arrow)>> {
    let mut came: BTreeMap<usize, (usize, Arrow)> = BTreeMap::new();
    let mut next = VecDeque::from([start]);
    while let Some(node) = next.pop_front() {
        for (to, arrow) in arrows[node].iter().filter(|(to, _)| on(*to)) {
            if came.contains_key(to) {
                continue;
            }
            came.insert(*to, (node, *arrow));
            if *to != start {
                next.push_back(*to);
                continue;
            }
            let mut way = vec![(node, *arrow)];
            while let Some((at, _)) = way.last().copied().filter(|(at, _)| *at != start) {
                way.push(came[&at]);
            }
            way.reverse();
            return Some(way);
        }
    }
    None
}
