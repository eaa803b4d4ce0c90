//! The state and its transfer: any interleaving of operations and chunks yields an exact copy.

use bytes::Bytes;
use protocol::{Rng, SeqNum};

use super::b;
use crate::{
    message::{Command, MAX_CHUNK_BYTES, MAX_VALUE, Response, SessionId, StreamItem},
    state::{ApplyOutcome, State, TransferProgress},
};

/// Builds the stream item for a command.
pub(super) fn apply_item(session: u64, seq: u64, command: Command) -> StreamItem {
    StreamItem::Apply { session: SessionId::lowest(session), seq: SeqNum(seq), command }
}

/// Returns a random operation. Uses few keys and sessions, so that operations collide.
fn random_item(rng: &mut Rng, state: &State) -> StreamItem {
    let opened = state.sessions().sessions_opened();
    if opened == 0 || rng.chance(100) {
        // Evict a random session to keep the table small.
        let should_evict = state.sessions().len() > 3;
        let evict = should_evict.then(|| SessionId::lowest(1 + rng.below(opened)));
        return StreamItem::OpenSession { nonce: 0, evict };
    }
    let key = Bytes::from(vec![b'a' + rng.below(6) as u8; rng.below(3) as usize]);
    let value = Bytes::from(vec![b'A' + rng.below(26) as u8; rng.below(9) as usize]);
    let command = match rng.below(3) {
        0 => Command::Put(key, value),
        1 => Command::Append(key, value),
        _ => Command::Delete(key),
    };
    apply_item(1 + rng.below(opened), rng.below(50), command)
}

/// Transfers a changing state in tiny chunks. Returns the number of chunks.
fn run_transfer(seed: u64) -> usize {
    let mut rng = Rng::new(seed);
    let mut source = State::empty();
    for _ in 0..rng.below(60) {
        let item = random_item(&mut rng, &source);
        source.apply(&item);
    }

    // The remains of an earlier transfer must not affect the result.
    let mut target = if rng.chance(500) { State::missing() } else { partial_state(&mut rng) };
    let max_bytes = 1 + rng.below(40) as usize;
    let max_rows = 1 + rng.below(3) as usize;

    target.apply(&source.begin_transfer());
    let mut progress = TransferProgress::start();
    let mut chunks = 0;
    while progress != TransferProgress::Complete {
        assert!(!target.is_complete() && target.digest() != source.digest());
        for _ in 0..rng.below(4) {
            let item = random_item(&mut rng, &source);
            let at_source = source.apply(&item);
            let at_target = target.apply(&item);
            let is_consistent = at_target == at_source || at_target == ApplyOutcome::NoResponse;
            assert!(is_consistent, "{item:?} gave {at_source:?} and {at_target:?}");
        }

        let (chunk, next) = source.next_chunk_with_limits(&progress, max_bytes, max_rows);
        assert!(chunk.is_within_limits());
        target.apply(&chunk);
        progress = next;
        chunks += 1;
        assert_eq!(target.progress(), &progress);
    }

    assert_eq!(target, source);
    for _ in 0..10 {
        let item = random_item(&mut rng, &source);
        assert_eq!(source.apply(&item), target.apply(&item));
    }
    assert_eq!(target, source);
    assert_eq!(target.digest(), source.digest());
    chunks
}

/// Returns the state left by an interrupted transfer.
fn partial_state(rng: &mut Rng) -> State {
    let mut source = State::empty();
    let mut partial = State::missing();
    for _ in 0..30 {
        let item = random_item(rng, &source);
        source.apply(&item);
    }
    partial.apply(&source.begin_transfer());
    let (chunk, _) = source.next_chunk_with_limits(&TransferProgress::start(), 20, 1);
    partial.apply(&chunk);
    partial
}

#[test]
fn operations_between_chunks_take_effect_once() {
    let chunks: usize = simulator::seeds(2_000, run_transfer).iter().sum();
    assert!(chunks > 10_000 || simulator::has_few_seeds(), "only {chunks} chunks");
}

#[test]
fn write_to_uncovered_key_arrives_in_later_chunk() {
    let mut source = State::empty();
    source.apply(&StreamItem::OpenSession { nonce: 0, evict: None });
    for (seq, key) in ["b", "m", "y"].into_iter().enumerate() {
        source.apply(&apply_item(1, seq as u64 + 1, Command::Put(b(key), b("1"))));
    }

    let mut target = State::missing();
    target.apply(&source.begin_transfer());
    let (chunk, progress) = source.next_chunk_with_limits(&TransferProgress::start(), 1, 1);
    assert_eq!(progress, TransferProgress::Keys(b("m")));
    target.apply(&chunk);

    // Keys below, above and exactly at the transfer's bound.
    for (seq, key) in ["b", "y", "m"].into_iter().enumerate() {
        let item = apply_item(1, seq as u64 + 4, Command::Append(b(key), b("2")));
        let expected = if key == "b" {
            ApplyOutcome::Applied(Response::Written)
        } else {
            ApplyOutcome::NoResponse
        };
        source.apply(&item);
        assert_eq!(target.apply(&item), expected, "{key}");
    }
    assert_eq!(target.get(b"b"), Some(&b("12")));
    assert_eq!(target.get(b"m"), None);

    let mut progress = progress;
    while progress != TransferProgress::Complete {
        let (chunk, next) = source.next_chunk_with_limits(&progress, 1, 1);
        target.apply(&chunk);
        progress = next;
    }
    assert_eq!(target, source);
}

#[test]
fn chunk_exceeds_limit_by_at_most_one_pair() {
    let mut state = State::empty();
    state.apply(&StreamItem::OpenSession { nonce: 0, evict: None });
    for key in 0..400_u32 {
        let key = Bytes::from(format!("{key:04}"));
        state.apply(&apply_item(1, 1, Command::Put(key, Bytes::from(vec![0; 1_000]))));
    }
    let huge = Bytes::from(vec![0; MAX_VALUE]);
    state.apply(&apply_item(1, 2, Command::Put(b("0000"), huge)));
    let mut progress = TransferProgress::start();
    let mut keys = 0;
    while matches!(progress, TransferProgress::Keys(_)) {
        let (chunk, next) = state.next_chunk(&progress);
        let StreamItem::Keys { pairs, .. } = &chunk else { panic!("{chunk:?}") };
        let last = pairs.last().map_or(0, |(key, value)| key.len() + value.len());
        assert!(chunk.size() - last < MAX_CHUNK_BYTES + 100 && chunk.is_within_limits());
        keys += pairs.len();
        progress = next;
    }
    assert_eq!(keys, 400);
}

#[test]
fn byte_count_matches_contents() {
    let mut rng = Rng::new(7);
    let mut state = State::empty();
    for _ in 0..5_000 {
        let item = random_item(&mut rng, &state);
        state.apply(&item);
        let counted: usize = state.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(state.bytes(), counted);
    }
}

#[test]
fn append_beyond_value_limit_has_no_effect() {
    let mut state = State::empty();
    state.apply(&StreamItem::OpenSession { nonce: 0, evict: None });
    let almost_full = Bytes::from(vec![b'v'; MAX_VALUE - 1]);
    state.apply(&apply_item(1, 1, Command::Put(b("k"), almost_full)));
    for (seq, suffix, expected, length) in [
        (2, "vv", Response::TooLarge, MAX_VALUE - 1),
        (3, "v", Response::Written, MAX_VALUE),
        (4, "v", Response::TooLarge, MAX_VALUE),
        (5, "", Response::Written, MAX_VALUE),
    ] {
        let outcome = state.apply(&apply_item(1, seq, Command::Append(b("k"), b(suffix))));
        assert_eq!(outcome, ApplyOutcome::Applied(expected), "{suffix}");
        assert_eq!(state.get(b"k").map(Bytes::len), Some(length));
    }
}

#[test]
fn complete_state_ignores_chunks() {
    let mut state = State::empty();
    state.apply(&StreamItem::OpenSession { nonce: 0, evict: None });
    state.apply(&apply_item(1, 1, Command::Put(b("k"), b("v"))));
    let before = state.clone();
    for item in [
        StreamItem::Begin { sessions_opened: 9, clock: 9 },
        StreamItem::Keys { pairs: vec![(b("k"), b("other"))], up_to: None },
        StreamItem::Sessions { rows: Vec::new(), up_to: None },
        StreamItem::Probe,
    ] {
        assert_eq!(state.apply(&item), ApplyOutcome::NoResponse);
        assert_eq!(state, before, "{item:?}");
    }
}
