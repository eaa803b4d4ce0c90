//! Logging, checkpoints and recovery of a durable replica.

use std::{assert_matches, collections::BTreeMap};

use protocol::{DiskHealth, Rng};

use super::*;
use pbservice::{Response, State};

/// Small enough to cause frequent checkpoints.
const CHECKPOINT_BYTES: usize = 64 << 10;

/// A later incarnation of `member(1)`.
const RESTARTED: Member = Member { node: NodeId(1), incarnation: Incarnation(7) };

/// The replica's state after each input, keyed by the last record that the input saved.
struct StateHistory(BTreeMap<Lsn, State>);

impl StateHistory {
    /// Starts with the empty state, which a server logs when it joins with a new disk.
    fn new(harness: &Harness) -> Self {
        let first = harness.disk.last().expect("the join was logged").0;
        Self(BTreeMap::from([(first, State::empty())]))
    }

    fn record(&mut self, harness: &Harness) {
        let lsn = harness.disk.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        self.0.insert(lsn, harness.core().state().clone());
    }

    /// Like `record`, after a forward of `items`. A backup may log these in several records.
    fn record_forward(&mut self, harness: &Harness, mut items: &[StreamItem]) {
        let (last, state) = self.0.last_key_value().expect("the join was recorded");
        let mut state = state.clone();
        for (lsn, record) in &harness.disk[last.0 as usize..] {
            if let Record::Items(logged) = record
                && let Some(rest) = items.strip_prefix(&logged[..])
            {
                assert_choice(rest.is_empty(), "a backup logs a forward in one record");
                for item in logged {
                    state.apply(item);
                }
                items = rest;
            }
            self.0.insert(*lsn, state.clone());
        }
        self.record(harness);
    }

    /// Returns the state that the log up to `up_to` must recover to.
    ///
    /// An input logs its operations first. Checkpoint chunks after them do not change the state.
    fn state_at(&self, up_to: Lsn) -> &State {
        let (_, state) = self.0.range(up_to..).next().expect("every input was recorded");
        state
    }
}

/// Returns the log as it was when `up_to` became durable, after truncation.
fn retained(harness: &Harness, up_to: Lsn) -> Vec<(Lsn, Record)> {
    let done = harness.truncations.iter().filter(|truncation| truncation.durable_at <= up_to);
    let first_needed = done.map(|truncation| truncation.first_needed).max().unwrap_or(Lsn(0));
    let records = harness.disk.iter().filter(|(lsn, _)| (first_needed..=up_to).contains(lsn));
    records.cloned().collect()
}

/// Asserts that every log prefix recovers the state that the replica had when it wrote that prefix,
/// with and without truncation. Right after a truncation, the log may begin at any earlier record.
fn assert_every_prefix_recovers(harness: &Harness, history: &StateHistory) {
    for (index, (up_to, _)) in harness.disk.iter().enumerate() {
        let truncated = index + 1 - retained(harness, *up_to).len();
        let has_truncated =
            harness.truncations.iter().any(|truncation| truncation.durable_at == *up_to);
        for first in (0..=truncated).filter(|first| has_truncated || [0, truncated].contains(first))
        {
            let records = &harness.disk[first..=index];
            let restarted = Replica::recover(harness.config.clone(), records.iter().cloned());
            if restarted.state() != history.state_at(*up_to) {
                simulator::begin_run();
                for (lsn, record) in records {
                    simulator::event!("record {}: {record:?}", lsn.0);
                }
                panic!(
                    "durability: this log recovers another state than the server had at its end\n{}",
                    simulator::difference(restarted.state(), history.state_at(*up_to))
                );
            }
        }
    }
}

/// Returns the number of records written while a checkpoint was running.
fn records_in_checkpoints(harness: &Harness) -> u64 {
    harness
        .truncations
        .iter()
        .map(|truncation| truncation.durable_at.0 - truncation.first_needed.0)
        .sum()
}

fn is_chunk(record: &Record) -> bool {
    matches!(record, Record::Items(items) if items.iter().all(StreamItem::is_chunk))
}

fn random_command(rng: &mut Rng) -> Command {
    let key = format!("{}", rng.below(24));
    match rng.below(4) {
        0 => Command::Delete(b(&key)),
        1 => append(&key, &"a".repeat(rng.below(300) as usize)),
        _ => put(&key, &"p".repeat(rng.below(16_000) as usize)),
    }
}

/// The result of [`run_workload`].
struct Workload {
    harness: Harness,
    history: StateHistory,
    /// Each command's sequence number, keyed by the last LSN that the command wrote.
    acknowledged: BTreeMap<Lsn, u64>,
}

/// Runs random commands on a primary without a backup.
fn run_workload(seed: u64, operations: u64) -> Workload {
    let mut rng = Rng::new(seed);
    let mut harness = Harness::durable(member(1), CHECKPOINT_BYTES, Vec::new());
    let mut history = StateHistory::new(&harness);
    let mut acknowledged = BTreeMap::new();

    harness.deliver_view(view(1, &[member(1)]));
    history.record(&harness);
    harness.call(Request::OpenSession(OpenSession { nonce: 0 })).expect("open session");
    history.record(&harness);

    for seq in 1..=operations {
        let result = harness.call(submit(seq, random_command(&mut rng)));
        assert_matches!(result, Ok(ClientReply::Applied(Response::Written | Response::Deleted(_))));
        history.record(&harness);
        acknowledged.insert(harness.disk.last().expect("a record").0, seq);
    }
    Workload { harness, history, acknowledged }
}

/// `log_items` takes checkpoints of the state that it is given, and checks whether that is complete.
#[test]
fn backup_applies_items_before_it_logs_them() {
    let mut server = run_workload(1, 0).harness;
    server.deliver_view(view(2, &[member(2), member(1)]));
    server.truncations.clear();
    let items = vec![
        StreamItem::Begin { sessions_opened: 0, clock: 0 },
        StreamItem::Keys { pairs: Vec::new(), up_to: None },
        StreamItem::Sessions { rows: Vec::new(), up_to: None },
    ];
    let forward = ForwardBatch { view: ViewNum(2), from: member(2), first: OpNum(1), items };
    assert_eq!(server.deliver_forward(Some(NodeId(2)), forward), Ok(OpNum(3)));
    assert!(!server.truncations.is_empty(), "the old copy is kept beside a complete state");
}

#[test]
fn every_primary_log_prefix_recovers_matching_state() {
    let mut records = 0;
    let is_split = simulator::seeds(6, |seed| {
        let Workload { harness, history, acknowledged } = run_workload(seed, 250);
        assert_every_prefix_recovers(&harness, &history);

        // After a restart, a retry of the last acknowledged command is detected.
        for (up_to, seq) in acknowledged {
            let restarted =
                Harness::durable(RESTARTED, CHECKPOINT_BYTES, retained(&harness, up_to));
            let status = restarted.core().state().classify(SessionId::lowest(1), SeqNum(seq));
            assert_matches!(status, pbservice::RequestStatus::Duplicate(_));
        }

        records += records_in_checkpoints(&harness);
        let chunks = harness.disk.iter().filter(|(_, record)| is_chunk(record)).count();
        // The smallest checkpoint has three chunks: `Begin`, keys and sessions.
        chunks > 3 * harness.truncations.len()
    });

    // The workload is too small if the keys fit in one chunk in a sixth of the runs or more.
    let small = is_split.iter().filter(|is_split| !**is_split).count();
    let is_varied = 6 * small < is_split.len() && records > 60;
    assert_choice(
        is_varied || simulator::has_few_seeds(),
        "these seeds write checkpoints of many chunks",
    );
}

#[test]
fn checkpoints_bound_log_size() {
    let harness = run_workload(1, 1_500).harness;
    let records = retained(&harness, harness.disk.last().expect("records").0);
    let bytes = |record: &Record| match record {
        Record::Items(items) => items.iter().map(StreamItem::size).sum(),
        _ => 0,
    };
    let retained: usize = records.iter().map(|(_, record)| bytes(record)).sum();
    let written: usize = harness.disk.iter().map(|(_, record)| bytes(record)).sum();
    let state = harness.core().state().transfer_bytes();
    // The retained log is bounded by the checkpoint threshold plus one checkpoint, and is a small
    // fraction of all bytes written.
    assert!(
        retained < 4 * CHECKPOINT_BYTES.max(2 * state),
        "the log has {retained} bytes, the state {state}"
    );
    assert!(written > 10 * retained, "{written} bytes were written, {retained} are kept");
    assert!(harness.truncations.len() > 3);
}

/// The backup of view 2 receives chunks interleaved with operations.
#[test]
fn every_backup_log_prefix_recovers_matching_state() {
    simulator::seeds(4, |seed| {
        let mut primary = run_workload(seed, 120).harness;
        primary.deliver_view(view(2, &[member(1), member(2)]));
        let mut backup = Harness::durable(member(2), CHECKPOINT_BYTES, Vec::new());
        let mut history = StateHistory::new(&backup);
        backup.deliver_view(view(2, &[member(1), member(2)]));
        history.record(&backup);

        let mut rng = Rng::new(seed);
        for seq in 121..=400 {
            primary.send(submit(seq, random_command(&mut rng)));
            if let Some((call, forward)) = primary.forwards.pop() {
                let up_to = backup
                    .deliver_forward(Some(NodeId(1)), forward.clone())
                    .expect("the forward is accepted");
                history.record_forward(&backup, &forward.items);
                primary.deliver_forward_reply(call, Ok(ForwardAck { view: ViewNum(2), up_to }));
            }
        }

        assert!(backup.core().state().is_complete() && primary.core().is_backup_initialized());
        assert_every_prefix_recovers(&backup, &history);
    });
}

/// A restarted server *inherits* from the earlier incarnations whose state it recovered. Its pings
/// list them.
#[test]
fn only_complete_state_is_inherited() {
    let harness = run_workload(1, 30).harness;
    let restarted = Member { incarnation: Incarnation(7), ..member(1) };
    for (up_to, _) in &harness.disk {
        let inherited = Harness::durable(restarted, CHECKPOINT_BYTES, retained(&harness, *up_to))
            .last_ping()
            .inherited;
        assert_eq!(inherited, [Incarnation(1)], "records up to {}", up_to.0);
    }
    assert_eq!(
        Harness::durable(restarted, CHECKPOINT_BYTES, Vec::new()).last_ping().inherited,
        [],
        "the log is empty"
    );

    // An in-memory server never inherits, even if given records.
    let diskless =
        Harness::start(Config::new(NodeId(1), "host"), restarted, harness.disk.clone()).join();
    assert_eq!(diskless.last_ping().inherited, []);

    // A backup inherits only once its transfer is complete.
    let mut backup = Harness::durable(member(2), CHECKPOINT_BYTES, Vec::new());
    backup.deliver_view(view(2, &[member(1), member(2)]));
    backup
        .deliver_items(1, vec![StreamItem::Begin { sessions_opened: 1, clock: 1 }])
        .expect("the forward is accepted");
    let partial = retained(&backup, backup.disk.last().expect("records").0);
    let restarted = Member { incarnation: Incarnation(7), ..member(2) };
    assert_eq!(Harness::durable(restarted, CHECKPOINT_BYTES, partial).last_ping().inherited, []);

    let keys = StreamItem::Keys { pairs: Vec::new(), up_to: None };
    let sessions = StreamItem::Sessions { rows: Vec::new(), up_to: None };
    backup.deliver_items(2, vec![keys, sessions]).expect("the forward is accepted");
    let complete = retained(&backup, backup.disk.last().expect("records").0);
    let inherited = Harness::durable(restarted, CHECKPOINT_BYTES, complete).last_ping().inherited;
    assert_eq!(inherited, [Incarnation(2)]);
}

#[test]
fn new_backup_no_longer_inherits_old_state() {
    let harness = run_workload(1, 30).harness;
    let second = Member { incarnation: Incarnation(7), ..member(1) };
    let mut backup = Harness::durable(second, CHECKPOINT_BYTES, harness.disk.clone());
    backup.deliver_view(view(9, &[member(2), second]));
    let disk = backup.disk.clone();
    let third = Member { incarnation: Incarnation(8), ..member(1) };
    let restarted = Harness::durable(third, CHECKPOINT_BYTES, disk);
    assert!(!restarted.core().state().is_complete() && restarted.last_ping().inherited.is_empty());
}

#[test]
fn pings_and_replies_wait_for_durability() {
    let config = Config::new(NodeId(1), "host").durable();
    let mut durable_core = DurableCore::new(NodeId(1), Replica::recover(config, []), Lsn(0));
    durable_core.wake(Time::ZERO);
    let Some(Action::Send { call, .. }) = durable_core.next_action() else {
        panic!("expected a join")
    };

    let joined = Ok(JoinReply { incarnation: Incarnation(1) });
    let joined = Reply::View(viewservice::Reply::Join(joined));
    durable_core.on_reply(Time::ZERO, SERVICE_NODE, call, joined);
    durable_core.wake(Time::ZERO);
    assert!(durable_core.next_action().is_none(), "no ping before the incarnation is durable");

    durable_core.on_durable(Time::ZERO, durable_core.saved_lsn());
    let Some(Action::Send { call, .. }) = durable_core.next_action() else {
        panic!("expected a ping")
    };

    let reply = viewservice::Reply::Ping(Ok(PingReply { view: view(1, &[member(1)]) }));
    durable_core.on_reply(Time::ZERO, SERVICE_NODE, call, Reply::View(reply));
    durable_core.on_request(Time::ZERO, 5, None, Request::OpenSession(OpenSession { nonce: 0 }));
    while let Some(action) = durable_core.next_action() {
        assert_matches!(action, Action::Output(_));
    }

    durable_core.on_durable(Time::ZERO, durable_core.saved_lsn());
    let has_replied = std::iter::from_fn(|| durable_core.next_action())
        .any(|action| matches!(action, Action::Reply { request_id: 5, .. }));
    assert!(has_replied);
}

/// Returns the size of the items that the log holds now.
fn log_bytes(harness: &Harness) -> usize {
    let bytes = |(_, record): &(Lsn, Record)| match record {
        Record::Items(items) => items.iter().map(StreamItem::size).sum(),
        _ => 0,
    };
    retained(harness, Lsn(u64::MAX)).iter().map(bytes).sum()
}

#[test]
fn old_copy_survives_failed_transfers_in_bounded_log() {
    let mut server = run_workload(1, 30).harness;
    let old_copy = server.core().state().clone();
    let start = server.disk.len();
    let max_bytes = log_bytes(&server) + 3 * CHECKPOINT_BYTES.max(old_copy.transfer_bytes());

    let deliver = |server: &mut Harness, first, items| {
        let view = server.core().view().number;
        let forward = ForwardBatch { view, from: member(2), first: OpNum(first), items };
        server.deliver_forward(Some(NodeId(2)), forward).expect("the forward is accepted");
    };

    server.deliver_view(view(2, &[member(2)]));
    for number in 3..40 {
        server.deliver_view(view(number, &[member(2), member(1)]));
        let keys =
            StreamItem::Keys { pairs: vec![(b("new"), vec![0; 30_000].into())], up_to: None };
        deliver(&mut server, 1, vec![StreamItem::Begin { sessions_opened: 1, clock: 1 }, keys]);
        assert!(log_bytes(&server) < max_bytes, "the log is too large in view {number}");
    }

    for (up_to, _) in &server.disk[start..] {
        let restarted = Harness::durable(RESTARTED, CHECKPOINT_BYTES, retained(&server, *up_to));
        assert_eq!(restarted.last_ping().inherited, []);
        simulator::assert_same!(
            restarted.core().last_complete_state(),
            Some(&old_copy),
            "the log up to {up_to:?} lacks the old copy"
        );
    }

    deliver(&mut server, 3, vec![StreamItem::Sessions { rows: Vec::new(), up_to: None }]);
    assert!(log_bytes(&server) < 31_000, "only the new state is left");
}

#[test]
fn full_primary_refuses_puts_until_deletes_free_space() {
    const DISK_BYTES: usize = 1 << 20;
    let mut primary = run_workload(1, 0).harness;
    let mut seq = 0;
    let mut write = |command: Command| loop {
        let available = DISK_BYTES.checked_sub(log_bytes(&primary)).expect("the log fits");
        primary.send(Request::Space(available as u64));
        seq += 1;
        match primary.call(submit(seq, command.clone())) {
            Err(RequestError::Busy) => {}
            result => return result,
        }
    };

    let large = |key: usize| put(&key.to_string(), &"v".repeat(10_000));
    let count = (0..200).take_while(|key| write(large(*key)).is_ok()).count();
    assert!(count > 35, "only {count} values fit");
    assert_matches!(write(large(count)), Err(RequestError::NoSpace(_)));

    for key in 0..count / 3 {
        assert!(write(Command::Delete(b(&key.to_string()))).is_ok());
    }

    // Overwriting never fills the disk.
    for _ in 0..200 {
        assert!(write(large(0)).is_ok());
    }
}

#[test]
fn status_reports_stalled_disk_without_waiting_for_it() {
    let driver = &mut run_workload(1, 0).harness.driver;
    driver.submit(None, submit(1, put("k", "v")));
    driver.on_disk_health(DiskHealth::Stalled);
    let request_id = driver.submit(None, Request::Status);
    driver.collect();
    let reply = driver.take_reply(request_id);
    assert_matches!(reply, Some(Reply::Status(status)) if status.server.disk.is_stalled());
}

#[test]
fn old_copy_is_not_logged_again_without_space_for_it() {
    let mut server = run_workload(1, 30).harness;
    let old_copy = server.core().state().clone();
    for number in 2..20 {
        server.send(Request::Space(old_copy.transfer_bytes() as u64 / 2));
        let start = server.disk.len();
        server.deliver_view(view(number, &[member(2), member(1)]));
        assert_eq!(server.disk.len(), start + 2, "only `Wiped` and the view may be logged");
        let keys =
            StreamItem::Keys { pairs: vec![(b("new"), vec![0; 30_000].into())], up_to: None };
        let items = vec![StreamItem::Begin { sessions_opened: 1, clock: 1 }, keys];
        let forward =
            ForwardBatch { view: ViewNum(number), from: member(2), first: OpNum(1), items };
        server.deliver_forward(Some(NodeId(2)), forward).expect("the forward is accepted");
    }
    simulator::assert_same!(server.core().last_complete_state(), Some(&old_copy));
    server.send(Request::Space(0));
    assert!(log_bytes(&server) < 31_000, "a full disk must keep only the current transfer");
}

/// A client does not retry after `NoSpace`, so it would never look for the new primary.
#[test]
fn deposed_primary_does_not_report_store_as_full() {
    let mut primary = paired_primary();
    for _ in 0..wal::space::GRACE_INTERVALS {
        primary.send(Request::Space(0));
    }
    let write = primary.send(submit(1, put("k", "v")));
    assert_eq!(primary.reply_to(write), None);
    let (call, _) = primary.take_forward();
    let error = ForwardError::StaleView { stale: ViewNum(2), known: ViewNum(3) };
    primary.deliver_forward_reply(call, Err(error));
    assert_eq!(primary.reply_to(write), Some(Err(RequestError::Interrupted)));
}

/// The disk has space for one checkpoint, but not for an abandoned one and a second attempt.
#[test]
fn checkpoint_resumes_after_restart() {
    let Workload { harness, history, .. } = run_workload(1, 250);
    let Truncation { durable_at: end_lsn, first_needed: start_lsn } =
        *harness.truncations.last().expect("a checkpoint has finished");
    let second = Member { incarnation: Incarnation(7), ..member(1) };
    let third = Member { incarnation: Incarnation(8), ..member(1) };

    // The last of these crashes loses only the truncation.
    for crash_lsn in (start_lsn.0 + 1..=end_lsn.0).map(Lsn) {
        let disk = harness.disk[..crash_lsn.0 as usize].to_vec();
        let mut primary = Harness::durable(second, CHECKPOINT_BYTES, disk);
        primary.deliver_view(view(2, &[second]));
        let state = history.state_at(crash_lsn);
        primary.send(Request::Space(state.transfer_bytes() as u64 - 1));

        let log = retained(&primary, Lsn(u64::MAX));
        assert_eq!(log[0].0, start_lsn, "no space was freed after a crash at {crash_lsn:?}");
        let restarted = Harness::durable(third, CHECKPOINT_BYTES, log);
        simulator::assert_same!(
            restarted.core().state(),
            state,
            "wrong state after a crash at {crash_lsn:?}"
        );
        assert_eq!(restarted.last_ping().inherited, [Incarnation(1), Incarnation(7)]);
    }
}

/// Pings wait for the log, so a burst of chunks would make the view service suspect the server.
#[test]
fn checkpoint_of_large_values_is_spread_over_many_writes() {
    let mut primary = run_workload(1, 0).harness;
    let value = Bytes::from(vec![0; pbservice::MAX_VALUE]);
    for seq in 1..=40 {
        let start = primary.disk.len();
        let command = Command::Put(b(&(seq % 16).to_string()), value.clone());
        primary.call(submit(seq, command)).expect("put");
        let chunks = primary.disk[start..].iter().filter(|(_, record)| is_chunk(record)).count();
        assert!(chunks <= 5, "one put caused {chunks} chunks of its own size");
    }
    assert!(!primary.truncations.is_empty(), "no checkpoint has finished");
}

#[test]
fn old_copy_is_freed_after_the_transfer() {
    let transfer = |keys: u32| {
        let pair = |key: u32| (Bytes::copy_from_slice(&key.to_be_bytes()), Bytes::new());
        vec![
            StreamItem::Begin { sessions_opened: 1, clock: 1 },
            StreamItem::Keys { pairs: (0..keys).map(pair).collect(), up_to: None },
            StreamItem::Sessions { rows: Vec::new(), up_to: None },
        ]
    };
    let disk =
        vec![(Lsn(1), Record::Wiped(Incarnation(1))), (Lsn(2), Record::Items(transfer(70_000)))];
    let mut backup = Harness::durable(member(2), CHECKPOINT_BYTES, disk);
    backup.deliver_view(view(2, &[member(1), member(2)]));
    backup.deliver_items(1, transfer(0)).expect("the forward is accepted");
    assert_choice(backup.core().memory_bytes() > 0, "a large old copy is freed in several steps");
    backup.send(Request::Space(u64::MAX));
    assert_eq!(backup.core().memory_bytes(), 0);
}

#[test]
fn restarted_server_reports_its_last_view() {
    let mut harness = run_workload(1, 250).harness;
    let reported_view = |harness: &Harness| {
        let log = retained(harness, harness.disk.last().expect("records").0);
        Harness::durable(RESTARTED, CHECKPOINT_BYTES, log).last_ping().view
    };
    assert!(!harness.truncations.is_empty());
    assert_eq!(reported_view(&harness), ViewNum(1), "as primary, after a checkpoint");
    harness.deliver_view(view(4, &[member(2), member(1)]));
    assert_eq!(reported_view(&harness), ViewNum(4), "as backup");
}
