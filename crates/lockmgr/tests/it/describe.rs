//! Commands, replies and locks in words, for scripts and the events of a failed test.

use lockmgr::{
    Acquire, Command, Grant, LockEvent, Refusal, Release, Reply, TableState, WaitPolicy,
};

pub(crate) fn list(items: impl Iterator<Item = String>) -> String {
    let text = items.collect::<Vec<_>>().join(", ");
    if text.is_empty() { "none".into() } else { text }
}

pub(crate) fn command(command: &Command) -> String {
    match command {
        Command::Acquire(Acquire { request_id, specs, wait_policy }) => {
            let locks = list(specs.iter().map(|spec| format!("{} in {}", spec.name, spec.mode)));
            match wait_policy {
                WaitPolicy::NoWait => format!("{request_id} requests {locks} without waiting"),
                WaitPolicy::Timeout(wait) => {
                    format!("{request_id} requests {locks} within {wait:?}")
                }
            }
        }
        Command::Release(Release { request_id, name, token }) => {
            let token = token.map(|token| format!(" with token {}", token.0));
            format!("{request_id} releases {name}{}", token.unwrap_or_default())
        }
        other => format!("{other:?}"),
    }
}

pub(crate) fn reply(reply: &Reply) -> String {
    let grant = |Grant { name, mode, token }: &Grant| {
        format!("{name} in {mode} with token {}", token.map_or(0, |token| token.0))
    };
    match reply {
        Reply::Opened(locker) => format!("session {locker}"),
        Reply::Granted(grants) => format!("granted {}", list(grants.iter().map(grant))),
        Reply::Refused(refusal) => format!("refused: {}: {refusal}", variant_name(refusal)),
        Reply::Waiting => "waiting".into(),
        Reply::Done => "done".into(),
    }
}

pub(crate) fn event(event: &LockEvent) -> String {
    match event.clone() {
        LockEvent::Granted(to, grants) => format!("to {to}: {}", reply(&Reply::Granted(grants))),
        LockEvent::Refused(to, refusal) => format!("to {to}: {}", reply(&Reply::Refused(refusal))),
        LockEvent::LocksLost(to, refusal) => {
            format!("to {to}: lost all locks: {}: {refusal}", variant_name(&refusal))
        }
    }
}

/// Returns, for example, `1 holds S, 2 awaits X`. The waiters are in the order of the queue.
pub(crate) fn lock(state: &TableState, name: &str) -> String {
    let Some(lock) = state.inspect(&name.into()) else { return "free".into() };
    let holders =
        lock.holders.iter().map(|holder| format!("{} holds {}", holder.locker, holder.mode));
    let waiters =
        lock.queue.iter().map(|waiter| format!("{} awaits {}", waiter.locker, waiter.mode));
    list(holders.chain(waiters))
}

pub(crate) fn variant_name(refusal: &Refusal) -> String {
    format!("{refusal:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

pub(crate) fn trace_result(result: &Reply, events: &[LockEvent]) {
    simulator::event!("  {}", reply(result));
    for it in events {
        simulator::event!("  {}", event(it));
    }
}
