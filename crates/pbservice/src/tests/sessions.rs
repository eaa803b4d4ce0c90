//! The session table: duplicate detection and eviction.

use std::collections::BTreeSet;

use super::{b, state::apply_item};
use crate::{
    message::{Command, Response, SessionId, StreamItem},
    sessions::{MAX_SESSIONS, RequestStatus},
    state::{ApplyOutcome, State},
};
use protocol::SeqNum;

fn open(state: &mut State) -> SessionId {
    let evict = state.sessions().eviction_candidate();
    match state.apply(&StreamItem::OpenSession { nonce: 0, evict }) {
        ApplyOutcome::SessionOpened(session) => session,
        other => panic!("{other:?}"),
    }
}

fn classify(state: &State, session: u64, seq: u64) -> RequestStatus {
    state.classify(SessionId::lowest(session), SeqNum(seq))
}

#[test]
fn request_is_new_then_duplicate_then_stale() {
    let mut state = State::empty();
    assert_eq!(classify(&state, 1, 1), RequestStatus::SessionExpired);
    open(&mut state);
    assert_eq!(classify(&state, 1, 1), RequestStatus::New);
    state.apply(&apply_item(1, 1, Command::Delete(b("k"))));
    assert_eq!(classify(&state, 1, 1), RequestStatus::Duplicate(Response::Deleted(false)));
    // An abandoned command leaves a gap in the sequence numbers.
    state.apply(&apply_item(1, 3, Command::Put(b("k"), b("v"))));
    assert_eq!(classify(&state, 1, 3), RequestStatus::Duplicate(Response::Written));
    for stale in [0, 1, 2] {
        assert_eq!(classify(&state, 1, stale), RequestStatus::StaleRequest);
    }
    assert_eq!(classify(&state, 1, 4), RequestStatus::New);
    assert_eq!(classify(&state, 2, 1), RequestStatus::SessionExpired);
}

#[test]
fn full_table_evicts_lru_and_never_reuses_ids() {
    let mut state = State::empty();
    let mut ids = BTreeSet::new();
    for _ in 0..MAX_SESSIONS {
        assert!(ids.insert(open(&mut state)));
    }
    assert_eq!(state.sessions().len(), MAX_SESSIONS);

    // Use the oldest session, so that the second-oldest is evicted first.
    state.apply(&apply_item(1, 1, Command::Put(b("k"), b("v"))));
    for _ in 0..3 {
        assert!(ids.insert(open(&mut state)), "a session id was reused");
        assert_eq!(state.sessions().len(), MAX_SESSIONS);
    }
    assert_eq!(classify(&state, 1, 1), RequestStatus::Duplicate(Response::Written));
    for evicted in 2..=4 {
        assert_eq!(classify(&state, evicted, 1), RequestStatus::SessionExpired);
    }
    assert_eq!(classify(&state, 5, 1), RequestStatus::New);

    // A late request does not revive an evicted session.
    state.apply(&apply_item(2, 9, Command::Put(b("k"), b("w"))));
    assert_eq!(classify(&state, 2, 9), RequestStatus::SessionExpired);
    assert_eq!(state.sessions().len(), MAX_SESSIONS);
}

/// A backup evicts exactly the session that the primary names, even the most recently used one.
#[test]
fn stream_item_determines_evicted_session() {
    let mut state = State::empty();
    for _ in 0..3 {
        open(&mut state);
    }
    state.apply(&apply_item(2, 1, Command::Put(b("k"), b("v"))));

    assert_eq!(
        state.apply(&StreamItem::OpenSession { nonce: 0, evict: Some(SessionId::lowest(2)) }),
        ApplyOutcome::SessionOpened(SessionId::lowest(4))
    );
    assert_eq!(classify(&state, 2, 1), RequestStatus::SessionExpired);

    assert_eq!(
        state.apply(&StreamItem::OpenSession { nonce: 0, evict: None }),
        ApplyOutcome::SessionOpened(SessionId::lowest(5))
    );
    assert_eq!(
        state.apply(&StreamItem::OpenSession { nonce: 0, evict: Some(SessionId::lowest(2)) }),
        ApplyOutcome::SessionOpened(SessionId::lowest(6))
    );

    for known in [1, 3, 4, 5, 6] {
        assert_eq!(classify(&state, known, 1), RequestStatus::New, "{known}");
    }
    assert_eq!(state.sessions().len(), 5);
}
