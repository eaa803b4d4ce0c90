//! A rewritten lower layer may use any hook. Each one must still be called when the store wraps that layer.

use std::{
    borrow::{Borrow, BorrowMut},
    cell::RefCell,
    time::Duration,
};

use datastore::{
    Store,
    internals::{BackupCommand, BackupId, Lower, StoreScheduler},
};
use net::{Caller, Role};
use paxosrsm::{
    Codec, LazySnapshot, Metered, SnapshotReader, StateMachine,
    core::{Config, Replica},
    memory::{MemoryUse, Overhead, Space, Usage},
    message::{ClientRequest, Output, Request},
    scheduler::{Action, Event, Now, Scheduler},
    single_node::SingleNode,
    snapshot::Restored,
    state_machine::InvalidRequest,
};
use protocol::{DurableCore, Lsn, NodeId, Time};
use serde::{Deserialize, Serialize};
use simulator::{Driver, b};
use txn2pc::{Command, Participant, Query, QueryResult, Response};

use crate::fixture::{Harness, write};

/// The deadline of the [`SpyScheduler`]. No other timer is due at this time.
const ALARM: Time = Time(12_345);

/// The account of the [`Spy`].
const USAGE: Usage = Usage {
    data_bytes: 1,
    overhead: Overhead { session_bytes: 2, pending_bytes: 3, cache_bytes: 4 },
    freed_bytes: 5,
    reserved_bytes: 6,
    keeps_old_version: true,
};

thread_local! {
    static CALLS: RefCell<Vec<&'static str>> = RefCell::default();
}

/// Notes the call of a hook.
fn note_call(hook: &'static str) {
    CALLS.with_borrow_mut(|calls| calls.push(hook));
}

/// Asserts that each of these hooks was called since the last assertion.
#[track_caller]
fn assert_called(hooks: &[&str]) {
    let calls = CALLS.take();
    assert!(hooks.iter().all(|hook| calls.contains(hook)), "{calls:?} lacks one of {hooks:?}");
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Spy(Participant);

impl Lower for Spy {}

impl Borrow<Participant> for Spy {
    fn borrow(&self) -> &Participant {
        &self.0
    }
}

impl BorrowMut<Participant> for Spy {
    fn borrow_mut(&mut self) -> &mut Participant {
        &mut self.0
    }
}

// A new hook must be added here.
#[deny(clippy::missing_trait_methods)]
impl StateMachine for Spy {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResult;
    type Scheduler = SpyScheduler;

    fn apply(&mut self, command: Command) -> Response {
        note_call("apply");
        self.0.apply(command)
    }

    fn query(&self, query: Query) -> QueryResult {
        note_call("query");
        self.0.query(query)
    }

    fn validate_command(_: Caller, _: &Command) -> Result<(), InvalidRequest> {
        note_call("validate_command");
        Ok(())
    }

    fn validate_query(_: Caller, _: &Query) -> Result<(), InvalidRequest> {
        note_call("validate_query");
        Ok(())
    }

    fn cached_response(&self, _: &Command) -> Option<Response> {
        note_call("cached_response");
        None
    }

    fn allows_stale_read(_: &Query) -> bool {
        note_call("allows_stale_read");
        false
    }

    fn snapshot(&self) -> LazySnapshot {
        unreachable!("a wrapper's snapshot has the serde encoding of the lower layer")
    }

    fn read_snapshot(_: &mut SnapshotReader<'_>) -> Option<Self> {
        unreachable!("as for `snapshot`")
    }
}

#[deny(clippy::missing_trait_methods)]
impl Metered for Spy {
    fn usage(&self) -> Usage {
        note_call("usage");
        USAGE
    }

    fn needed_space(&self, _: &Command) -> Space {
        note_call("needed_space");
        Space::None
    }

    fn growth_bytes(&self, _: &Command) -> usize {
        note_call("growth_bytes");
        0
    }

    fn is_urgent(_: &Command) -> bool {
        note_call("is_urgent");
        true
    }

    fn shrink_command(&self, _: u64) -> Option<Command> {
        note_call("shrink_command");
        Some(Command::Forget(Vec::new()))
    }

    fn checksum(&self) -> Option<u64> {
        note_call("checksum");
        Some(1)
    }
}

#[derive(Debug, Default)]
struct SpyScheduler {
    now: Time,
}

impl Scheduler<Spy> for SpyScheduler {
    fn step(&mut self, now: Now, _: &Spy, event: Event<Spy>, out: &mut Vec<Action>) {
        self.now = now.local;
        let name = match event {
            Event::Command(..) => "Command",
            Event::Query(..) => "Query",
            Event::Applied(..) => "Applied",
            Event::Skipped(_) => "Skipped",
            Event::Evaluated(..) => "Evaluated",
            Event::EntryApplied => "EntryApplied",
            Event::StartedLeading => "StartedLeading",
            Event::StoppedLeading => "StoppedLeading",
            Event::Wake => "Wake",
        };
        note_call(name);

        if now.local == ALARM && now.group.is_some() {
            out.push(Action::Notify(b("alarm")));
        }
        event.proceed(out);
    }

    fn deadline(&self) -> Option<Time> {
        (self.now < ALARM).then_some(ALARM)
    }
}

fn store() -> Store<Spy> {
    Store::wrap(Spy(Harness::new(1, &[1]).group(1).participant().clone()))
}

#[test]
fn every_hook_of_the_lower_layer_is_called_through_the_store() {
    let me = NodeId(1);
    let restored = Restored::initial(store());
    let consensus = SingleNode::recover(me, restored.applied, []).expect("an empty log");
    let replica = Replica::new(Config::new(me), consensus, restored);
    let mut leader = Driver::new(DurableCore::new(me, replica, Lsn(0)));
    let from_client = |request| {
        Request::Unvalidated(
            Caller { node: None, role: Role::Admin, version: paxosrsm::ClusterVersion::NEWEST },
            request,
        )
    };
    let client_command =
        |bytes| from_client(ClientRequest { is_command: true, bytes, membership: None });
    let client_query =
        |bytes| from_client(ClientRequest { is_command: false, bytes, membership: None });

    leader.call(None, Request::WallClock(Duration::from_secs(1)));
    leader.run_until(Time(2 * ALARM.0));
    assert_called(&["StartedLeading", "Wake"]);
    let is_alarm =
        |output: &Output| matches!(output, Output::Notification(text) if text == "alarm");
    assert!(leader.outputs.iter().any(is_alarm), "no step at the deadline had the group's time");

    let memory = MemoryUse { limit_bytes: 1, data_limit_bytes: 1, ..MemoryUse::default() };
    leader.call(None, Request::Headroom { disk: 0, memory: Some(memory) });
    leader.call(None, Request::Status);
    leader.call(None, Request::SendHashes);
    assert_called(&["usage", "shrink_command", "checksum"]);

    let put = write(1, kvpaxos::Command::Put(b("k"), b("v"))).to_bytes();
    leader.submit(None, client_command(put.clone()));
    assert_called(&[
        "validate_command",
        "cached_response",
        "growth_bytes",
        "needed_space",
        "Command",
    ]);
    leader.sync();
    assert_called(&["apply", "Applied", "EntryApplied", "usage"]);

    leader.call(None, client_query(Query::Read(vec![b("k")]).to_bytes()));
    assert_called(&["validate_query", "allows_stale_read", "Query", "query", "Evaluated"]);

    let pause = BackupCommand::Pause(BackupId { number: 1, nonce: 1 }, Duration::from_secs(1));
    leader.submit(None, client_command(datastore::Command::Backup(pause).to_bytes()));
    leader.call(None, client_command(put));
    assert_called(&["Skipped"]);

    // A single node never stops leading.
    let mut scheduler = StoreScheduler::<SpyScheduler>::default();
    scheduler.step(Now::default(), &store(), Event::StoppedLeading, &mut Vec::new());
    assert_called(&["StoppedLeading"]);
}

#[test]
fn store_reports_what_the_lower_layer_says_of_its_state() {
    let store = store();
    assert_eq!(store.checksum(), Some(1));
    assert_eq!(store.usage(), USAGE);
    assert!(Store::<Spy>::is_urgent(&Command::Forget(Vec::new()).into()));
    assert_eq!(store.shrink_command(0), Some(Command::Forget(Vec::new()).into()));
}
