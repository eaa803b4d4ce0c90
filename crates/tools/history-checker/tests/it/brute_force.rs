//! A reference checker that tries every order, with every subset of the operations of unknown
//! outcome.

use history_checker::{ByteString, Completion, Invocation, Operation, ReturnValue};

/// Returns whether a single-key history is linearizable. Takes factorial time.
pub(crate) fn is_linearizable(history: &[Operation]) -> bool {
    let mut remaining: Vec<&Operation> =
        history.iter().filter(|op| op.outcome != Completion::Fail).collect();
    can_linearize(&mut remaining, None)
}

fn can_linearize(remaining: &mut Vec<&Operation>, value: Option<&ByteString>) -> bool {
    if remaining.iter().all(|op| op.outcome == Completion::Unknown) {
        return true;
    }
    (0..remaining.len()).any(|index| {
        let next = remaining[index];
        if remaining.iter().any(|other| precedes(other, next)) {
            return false;
        }
        let Some(after) = apply(next, value) else { return false };
        remaining.remove(index);
        let found = can_linearize(remaining, after.as_ref());
        remaining.insert(index, next);
        found
    })
}

/// Returns whether `a` must be linearized before `b`, by real time or program order.
fn precedes(a: &Operation, b: &Operation) -> bool {
    let Some(return_time) = a.return_time.filter(|_| matches!(a.outcome, Completion::Ok(_))) else {
        return false;
    };
    return_time < b.call_time || return_time == b.call_time && a.client == b.client && a.id < b.id
}

/// Returns the value after `operation`, or `None` if its recorded result contradicts `value`.
fn apply(operation: &Operation, value: Option<&ByteString>) -> Option<Option<ByteString>> {
    let (after, result) = match &operation.action {
        Invocation::Get { .. } => (value.cloned(), ReturnValue::Value(value.cloned())),
        Invocation::Put { value, .. } => (Some(value.clone()), ReturnValue::Done),
        Invocation::Append { value: suffix, .. } => {
            (Some([value.map_or(&[][..], Vec::as_slice), suffix].concat()), ReturnValue::Done)
        }
        Invocation::Delete { .. } => (None, ReturnValue::Done),
        Invocation::Cas { expect, value: to, .. } => {
            let swaps = value == expect.as_ref();
            (if swaps { Some(to.clone()) } else { value.cloned() }, ReturnValue::Swapped(swaps))
        }
        Invocation::Txn { .. } => return None,
    };
    let agrees =
        operation.outcome == Completion::Unknown || operation.outcome == Completion::Ok(result);
    agrees.then_some(after)
}
