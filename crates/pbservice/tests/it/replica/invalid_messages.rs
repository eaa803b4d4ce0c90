//! Malformed forwards (batches for the backup) that carry the primary's identity. Each is rejected
//! as a whole.
//!
//! `initialized_backup()` has the items at op numbers 1 to 4, so the next is 5.

use protocol::Rng;

use super::*;
use pbservice::{
    MAX_KEY, MAX_VALUE, Response, SessionRow, TransferProgress,
    internals::{MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_CHUNK_BYTES, MAX_CHUNK_ROWS, PAIR_OVERHEAD},
};

fn bytes_of_len(bytes: usize) -> Bytes {
    Bytes::from(vec![b'x'; bytes])
}

fn apply_item(command: Command) -> StreamItem {
    StreamItem::Apply { session: SessionId::lowest(1), seq: SeqNum(1), command }
}

fn row(session: u64) -> SessionRow {
    let session = SessionId::lowest(session);
    let seq = SeqNum(1);
    SessionRow { session, seq, response: Response::Written, last_used: session.number }
}

/// Returns the backup of view 2 after the first `count` items of a minimal stream.
fn backup_at(count: usize) -> Harness {
    simulator::begin_run();
    let mut harness = Harness::new(member(2));
    harness.deliver_view(view(2, &[member(1), member(2)]));
    let begin = StreamItem::Begin { sessions_opened: 0, clock: 0 };
    let keys = StreamItem::Keys { pairs: Vec::new(), up_to: None };
    let sessions = StreamItem::Sessions { rows: Vec::new(), up_to: None };
    let items = [begin, keys, sessions, StreamItem::OpenSession { nonce: 0, evict: None }];
    for (op_num, item) in (1..).zip(items).take(count) {
        assert_eq!(harness.deliver_items(op_num, vec![item]), Ok(OpNum(op_num)));
    }
    harness
}

#[test]
fn out_of_range_op_nums_are_rejected() {
    let mut backup = initialized_backup();
    for first in [0, u64::MAX, u64::MAX - 1] {
        let probes = vec![StreamItem::Probe, StreamItem::Probe];
        assert_eq!(backup.deliver_items(first, probes), Err(ForwardError::Malformed), "{first}");
    }
    assert_eq!(backup.deliver_items(u64::MAX, vec![]), Err(ForwardError::Malformed));
    assert_eq!(
        backup.deliver_items(u64::MAX - 9, vec![StreamItem::Probe]),
        Ok(OpNum(4)),
        "only a gap"
    );
    backup.assert_ignored(&[Ignored::Gap]);
    assert_eq!(backup.deliver_items(5, vec![StreamItem::Probe]), Ok(OpNum(5)));
}

#[test]
fn stream_must_start_with_begin() {
    let mut backup = initialized_backup();
    let keys = StreamItem::Keys { pairs: Vec::new(), up_to: None };
    for items in [
        vec![],
        vec![StreamItem::Probe],
        vec![keys],
        vec![StreamItem::OpenSession { nonce: 0, evict: None }],
    ] {
        assert_eq!(
            backup.deliver_items(1, items.clone()),
            Err(ForwardError::Malformed),
            "{items:?}"
        );
    }
}

/// Chunks out of order would leave an undetected gap or overlap. Each step lists the valid next
/// item and invalid alternatives.
#[test]
fn out_of_order_chunks_are_rejected() {
    let keys = |keys: &[&str], up_to: Option<&str>| StreamItem::Keys {
        pairs: keys.iter().map(|key| (b(key), b("v"))).collect(),
        up_to: up_to.map(b),
    };
    let rows = |sessions: &[u64], up_to: Option<u64>| StreamItem::Sessions {
        rows: sessions.iter().copied().map(row).collect(),
        up_to: up_to.map(SessionId::lowest),
    };
    let begin = || StreamItem::Begin { sessions_opened: 9, clock: 9 };

    let steps = [
        // Keys come first, ascending and below the chunk's bound.
        (begin(), vec![keys(&[], None), rows(&[], None), StreamItem::Probe]),
        (
            keys(&["b", "d"], Some("m")),
            vec![
                begin(),
                rows(&[1], None),
                keys(&["d", "b"], Some("m")),
                keys(&["b", "b"], Some("m")),
                keys(&["b", "m"], Some("m")),
                keys(&[], Some("")),
            ],
        ),
        // Each chunk starts where the previous one ended.
        (
            keys(&["m", "p"], None),
            vec![
                begin(),
                rows(&[1], None),
                keys(&["b", "d"], Some("m")),
                keys(&["l", "p"], None),
                keys(&[], Some("m")),
            ],
        ),
        // Sessions follow the same rules.
        (
            rows(&[1, 2], Some(5)),
            vec![
                begin(),
                keys(&["q"], None),
                rows(&[2, 1], Some(5)),
                rows(&[2, 2], Some(5)),
                rows(&[2, 5], Some(5)),
                rows(&[], Some(0)),
            ],
        ),
        (rows(&[5], None), vec![begin(), rows(&[4], None), rows(&[], Some(5)), keys(&[], None)]),
        // No chunk is valid once the state is complete.
        (StreamItem::Probe, vec![begin(), keys(&[], None), rows(&[], None)]),
    ];

    let mut backup = backup_at(0);
    for (op_num, (valid, invalid)) in (1..).zip(steps) {
        let before = backup.core().state().clone();
        for chunk in invalid {
            assert_eq!(
                backup.deliver_items(op_num, vec![chunk.clone()]),
                Err(ForwardError::Malformed),
                "{chunk:?}"
            );
            simulator::assert_same!(
                backup.core().state(),
                &before,
                "{chunk:?}: nothing has changed"
            );
        }

        assert_eq!(
            backup.deliver_items(op_num, vec![valid.clone()]),
            Ok(OpNum(op_num)),
            "{valid:?}"
        );
    }

    assert!(backup.core().state().is_complete());
    assert_eq!((backup.core().state().len(), backup.core().state().sessions().len()), (4, 3));
}

/// Asserts that a backup at `op_num` rejects `bad` without effect and then accepts `good`.
fn assert_limit(op_num: usize, limit: &str, good: Vec<StreamItem>, bad: Vec<StreamItem>) {
    let mut backup = backup_at(op_num);
    let before = backup.core().state().clone();
    let next = op_num as u64 + 1;
    assert_eq!(backup.deliver_items(next, bad), Err(ForwardError::Malformed), "{limit}");
    simulator::assert_same!(backup.core().state(), &before, "{limit}: nothing has changed");
    let up_to = OpNum(op_num as u64 + good.len() as u64);
    assert_eq!(backup.deliver_items(next, good), Ok(up_to), "{limit}");
}

#[test]
fn batch_and_command_limits_are_exact() {
    let probes = |count| vec![StreamItem::Probe; count];
    // Probes alone must reach the item limit before the byte limit.
    let probes_per_batch = MAX_BATCH_BYTES / StreamItem::Probe.size();
    assert!(probes_per_batch > MAX_BATCH_ITEMS, "the byte limit would be reached first");
    let half = apply_item(Command::Put(b("k"), bytes_of_len(MAX_BATCH_BYTES / 2)));
    let remaining = MAX_BATCH_BYTES - half.size() - StreamItem::Probe.size();
    // A put whose key and value have `bytes` bytes together.
    let filler = |bytes: usize| apply_item(Command::Put(b("k"), bytes_of_len(bytes - 1)));

    // The op number at which the state is complete and session 1 is open.
    let after_transfer = 4;
    for (op_num, limit, good, bad) in [
        (after_transfer, "items", probes(MAX_BATCH_ITEMS), probes(MAX_BATCH_ITEMS + 1)),
        (
            after_transfer,
            "bytes before the last item",
            vec![
                half.clone(),
                filler(remaining - 1),
                apply_item(Command::Put(b("k"), bytes_of_len(MAX_VALUE))),
            ],
            vec![half, filler(remaining), StreamItem::Probe],
        ),
        (
            after_transfer,
            "a key",
            vec![apply_item(Command::Put(bytes_of_len(MAX_KEY), b("v")))],
            vec![apply_item(Command::Put(bytes_of_len(MAX_KEY + 1), b("v")))],
        ),
        (
            after_transfer,
            "a value",
            vec![apply_item(Command::Append(b("k"), bytes_of_len(MAX_VALUE)))],
            vec![apply_item(Command::Append(b("k"), bytes_of_len(MAX_VALUE + 1)))],
        ),
        (
            after_transfer,
            "a key that is deleted",
            vec![apply_item(Command::Delete(bytes_of_len(MAX_KEY)))],
            vec![apply_item(Command::Delete(bytes_of_len(MAX_KEY + 1)))],
        ),
    ] {
        assert_limit(op_num, limit, good, bad);
    }
}

#[test]
fn chunk_limits_are_exact() {
    let pair = |key, value| (bytes_of_len(key), bytes_of_len(value));
    let keys = |pairs| StreamItem::Keys { pairs, up_to: None };
    let rows =
        |count: u64| StreamItem::Sessions { rows: (1..=count).map(row).collect(), up_to: None };

    // The op numbers after which each kind of chunk is valid.
    let at_start = 0;
    let in_keys = 1;
    let in_sessions = 2;
    for (op_num, limit, good, bad) in [
        (
            in_keys,
            "a pair in a chunk",
            vec![keys(vec![pair(MAX_KEY, MAX_VALUE)])],
            vec![keys(vec![pair(MAX_KEY, MAX_VALUE + 1)])],
        ),
        (
            in_keys,
            "chunk bytes before the last pair",
            vec![keys(vec![pair(1, MAX_CHUNK_BYTES - PAIR_OVERHEAD - 2), pair(2, MAX_VALUE)])],
            vec![keys(vec![pair(1, MAX_CHUNK_BYTES - PAIR_OVERHEAD - 1), pair(2, 1)])],
        ),
        (
            in_sessions,
            "rows",
            vec![rows(MAX_CHUNK_ROWS as u64)],
            vec![rows(MAX_CHUNK_ROWS as u64 + 1)],
        ),
        (
            at_start,
            "clock",
            vec![StreamItem::Begin { sessions_opened: 1, clock: u64::MAX / 2 }],
            vec![StreamItem::Begin { sessions_opened: 1, clock: u64::MAX / 2 + 1 }],
        ),
        (
            at_start,
            "sessions opened",
            vec![StreamItem::Begin { sessions_opened: u64::MAX / 2, clock: 1 }],
            vec![StreamItem::Begin { sessions_opened: u64::MAX, clock: 1 }],
        ),
    ] {
        assert_limit(op_num, limit, good, bad);
    }
}

#[test]
fn one_invalid_item_rejects_entire_forward() {
    let mut backup = initialized_backup();
    let bad = apply_item(Command::Put(bytes_of_len(MAX_KEY + 1), b("v")));
    let items = vec![apply_item(put("k", "v")), bad, apply_item(put("k", "w"))];
    assert_eq!(backup.deliver_items(5, items), Err(ForwardError::Malformed));
    assert_eq!(backup.core().state().get(b"k"), None);
    assert_eq!(backup.core().last_op_num(), OpNum(4));
}

#[test]
fn random_forwards_never_crash_backup() {
    simulator::seeds(300, |seed| {
        let mut rng = Rng::new(seed);
        let mut backup = Harness::new(member(2));
        backup.deliver_view(view(2, &[member(1), member(2)]));

        for _ in 0..40 {
            let received = backup.core().last_op_num();
            let next = received.0 + 1;
            let before = backup.core().state().clone();
            let near = next.saturating_sub(2) + rng.below(5);
            let first = [near, next, 1, rng.next_u64()][rng.below(4) as usize];
            let items = (0..rng.below(5)).map(|_| random_item(&mut rng)).collect();
            match backup.deliver_items(first, items) {
                Ok(_) => {}
                Err(ForwardError::Malformed) => simulator::assert_same!(
                    backup.core().state(),
                    &before,
                    "stream agreement: a rejected forward has changed the backup's state"
                ),
                Err(other) => panic!("valid role: the backup tells its primary: {other}"),
            }
        }

        // A new view starts a clean transfer.
        backup.deliver_view(view(3, &[member(1), member(2)]));
        assert_eq!(backup.core().state().progress(), &TransferProgress::start());
    });
}

fn random_item(rng: &mut Rng) -> StreamItem {
    let edge_value = |rng: &mut Rng| rng.pick(&[0, 1, 2, u64::MAX / 2, u64::MAX]);
    let key = |rng: &mut Rng| bytes_of_len(rng.below(4) as usize);

    match rng.below(7) {
        0 => StreamItem::Probe,
        1 => StreamItem::OpenSession {
            nonce: 0,
            evict: rng.chance(500).then(|| SessionId::lowest(edge_value(rng))),
        },
        2 => StreamItem::Begin { sessions_opened: edge_value(rng), clock: edge_value(rng) },
        3 => {
            let pairs = (0..rng.below(4)).map(|_| (key(rng), key(rng))).collect();
            StreamItem::Keys { pairs, up_to: rng.chance(500).then(|| key(rng)) }
        }
        4 => {
            let row = |rng: &mut Rng| SessionRow {
                session: SessionId::lowest(edge_value(rng)),
                seq: SeqNum(edge_value(rng)),
                response: Response::Written,
                last_used: edge_value(rng),
            };
            let rows = (0..rng.below(4)).map(|_| row(rng)).collect();
            StreamItem::Sessions {
                rows,
                up_to: rng.chance(500).then(|| SessionId::lowest(edge_value(rng))),
            }
        }
        _ => {
            let session = SessionId::lowest(edge_value(rng));
            let seq = SeqNum(edge_value(rng));
            let command = match rng.below(3) {
                0 => Command::Put(key(rng), key(rng)),
                1 => Command::Append(key(rng), key(rng)),
                _ => Command::Delete(key(rng)),
            };
            StreamItem::Apply { session, seq, command }
        }
    }
}
