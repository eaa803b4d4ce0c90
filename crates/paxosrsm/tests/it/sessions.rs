//! Deduplication, eviction and snapshots of the session table.

use std::assert_matches;

use bytes::Bytes;
use protocol::SeqNum;

use paxosrsm::{
    Metered,
    conformance::CommandRecorder,
    sessions::{ClientId, Command, Response, Sessions},
    state_machine::{Raw, StateMachine},
};

fn register(sessions: &mut Sessions<CommandRecorder>) -> ClientId {
    match sessions.apply(Command::Register { nonce: 0 }) {
        Response::Registered(client) => client,
        other => panic!("{other:?}"),
    }
}

fn execute(
    sessions: &mut Sessions<CommandRecorder>,
    client: ClientId,
    seq: u64,
    command: &str,
) -> Response<u64> {
    let seq = SeqNum(seq);
    sessions.apply(Command::Execute { client, seq, command: Raw(Bytes::from(command.to_owned())) })
}

#[track_caller]
fn snapshot_and_restore(sessions: &Sessions<CommandRecorder>) -> Sessions<CommandRecorder> {
    let snapshot = Bytes::from(sessions.snapshot().into_bytes());
    paxosrsm::state_machine::restore(&snapshot)
        .expect("a restore needs ids below `next_client_id`, and each session's last response")
}

#[test]
fn client_id_has_the_next_number_and_the_given_nonce() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    for (number, nonce) in [(1, 77), (2, 55)] {
        let response = sessions.apply(Command::Register { nonce });
        assert_eq!(response, Response::Registered(ClientId { number, nonce }));
    }
}

#[test]
fn duplicate_request_returns_cached_response() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let first = register(&mut sessions);
    let second = register(&mut sessions);
    assert_eq!(execute(&mut sessions, first, 1, "a"), Response::Done(1));
    assert_eq!(execute(&mut sessions, second, 1, "b"), Response::Done(2));
    assert_eq!(execute(&mut sessions, first, 1, "a"), Response::Done(1));
    assert_eq!(sessions.service().0, ["a", "b"]);
}

#[test]
fn same_command_with_new_seq_is_applied_again() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let client = register(&mut sessions);
    execute(&mut sessions, client, 1, "a");
    assert_eq!(execute(&mut sessions, client, 2, "a"), Response::Done(2));
    assert_eq!(execute(&mut sessions, client, 4, "a"), Response::Done(3), "3 was abandoned");
}

#[test]
fn older_seq_is_stale_and_not_applied() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let client = register(&mut sessions);
    execute(&mut sessions, client, 5, "a");
    assert_eq!(execute(&mut sessions, client, 4, "b"), Response::Stale);
    // Sequence numbers start at 1, so 0 is stale even in a new session.
    let other = register(&mut sessions);
    assert_eq!(execute(&mut sessions, other, 0, "b"), Response::Stale);
    assert_eq!(sessions.service().0, ["a"]);
}

#[test]
fn command_of_unknown_client_is_not_applied() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    for id in [0, 1, u64::MAX] {
        assert_eq!(execute(&mut sessions, ClientId::lowest(id), 1, "a"), Response::Expired);
    }
    assert!(sessions.service().0.is_empty());
    assert!(sessions.is_empty());
}

#[test]
fn only_a_retry_is_answered_before_it_is_logged() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let client = register(&mut sessions);
    execute(&mut sessions, client, 2, "a");
    let cached = |client, seq| {
        let command = Command::Execute { client, seq: SeqNum(seq), command: Raw("a".into()) };
        sessions.cached_response(&command)
    };
    assert_eq!(cached(client, 2), Some(Response::Done(1)));
    assert_eq!(cached(client, 3), None, "a new command");
    assert_ne!(cached(client, 1), Some(Response::Done(1)), "the response is that of command 2");
    assert_eq!(cached(ClientId::lowest(2), 1), None, "its registration may not be applied yet");
}

#[test]
fn full_table_evicts_least_recently_used_session() {
    const LIMIT: usize = 10;
    let mut sessions = Sessions::with_limit(CommandRecorder::default(), LIMIT);
    let clients: Vec<ClientId> = (0..LIMIT - 1).map(|_| register(&mut sessions)).collect();
    assert_eq!(sessions.len(), LIMIT - 1);
    register(&mut sessions);
    assert_eq!(sessions.len(), LIMIT);
    assert_matches!(execute(&mut sessions, clients[0], 1, "a"), Response::Done(_));
    register(&mut sessions);
    assert_eq!(sessions.len(), LIMIT, "a session was evicted");
    // `clients[0]` was just active, so `clients[1]` was the least recently used.
    assert_eq!(execute(&mut sessions, clients[0], 2, "b"), Response::Done(2));
    assert_eq!(execute(&mut sessions, clients[1], 1, "c"), Response::Expired);
    assert_matches!(execute(&mut sessions, clients[2], 1, "d"), Response::Done(_));
}

/// If an id were reissued, a retry of the evicted client could run in another client's session.
#[test]
fn evicted_client_id_is_never_reissued() {
    let mut sessions = Sessions::with_limit(CommandRecorder::default(), 2);
    let mut seen = std::collections::BTreeSet::new();
    for round in 0..50 {
        let client = register(&mut sessions);
        assert!(seen.insert(client), "the id {client} was issued twice");
        if round >= 4 {
            sessions = snapshot_and_restore(&sessions);
        }
    }
}

#[test]
fn snapshot_includes_sessions_and_responses() {
    let mut sessions = Sessions::with_limit(CommandRecorder::default(), 3);
    let client = register(&mut sessions);
    execute(&mut sessions, client, 9, "a");
    let idle = register(&mut sessions);
    let mut restored = snapshot_and_restore(&sessions);
    assert_eq!(execute(&mut restored, client, 9, "a"), Response::Done(1));
    assert_eq!(execute(&mut restored, client, 8, "a"), Response::Stale);
    assert_eq!(execute(&mut restored, idle, 1, "b"), Response::Done(2));
    assert_eq!(restored.service().0, ["a", "b"]);
}

#[test]
fn session_keeps_only_latest_response() {
    let mut sessions = Sessions::new(CommandRecorder::default());
    let client = register(&mut sessions);
    execute(&mut sessions, client, 1, "");
    let size = sessions.snapshot().into_bytes().len();
    for seq in 2..100 {
        execute(&mut sessions, client, seq, "");
    }
    // Each of the 98 further commands adds only its length byte to the recorder.
    assert_eq!(sessions.snapshot().into_bytes().len(), size + 98);
}

/// The eviction order depends only on the log, and survives a snapshot.
#[test]
fn eviction_is_identical_on_all_replicas() {
    simulator::seeds(1, |seed| {
        let mut first = Sessions::with_limit(CommandRecorder::default(), 5);
        let mut second = Sessions::with_limit(CommandRecorder::default(), 5);
        let mut rng = protocol::Rng::new(seed);
        let mut registered = 0;

        for step in 0..2000u64 {
            let command = if rng.chance(200) {
                registered += 1;
                Command::Register { nonce: 0 }
            } else {
                // Pick among the latest ids. The range is larger than the table, so some of these
                // clients are evicted. Slowly rising sequence numbers give a mix of new, duplicate
                // and stale commands.
                let client =
                    ClientId::lowest(rng.range(registered - registered.min(7), registered + 1));
                Command::Execute {
                    client,
                    seq: SeqNum(step / 50 + rng.below(3)),
                    command: Raw(Bytes::from("x")),
                }
            };

            // Only one replica looks up cached responses, some for commands that are never logged.
            let cached = first.cached_response(&command);
            simulator::event!("replica 1 looks up {command:?}: {cached:?}");
            if rng.chance(800) {
                let response = first.apply(command.clone());
                let other = second.apply(command);
                simulator::event!("  both replicas apply it: {response:?}");
                assert!(
                    cached.is_none_or(|cached| cached == response),
                    "cached response: the lookup has given another response than {response:?}"
                );
                assert!(response == other, "deterministic apply: replica 2 responds {other:?}");
            }

            if rng.chance(50) {
                simulator::event!("replica 2 restarts from a snapshot");
                second = snapshot_and_restore(&second);
            }
        }

        let is_equal = first.snapshot().into_bytes() == second.snapshot().into_bytes();
        assert!(
            is_equal,
            "deterministic apply: the final snapshots differ\n{}",
            simulator::difference(&second, &first)
        );
    });
}

/// Answers each command with as many bytes as it asks for.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Padding;

impl paxosrsm::Service for Padding {
    type Command = usize;
    type Response = Vec<u8>;
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, bytes: usize) -> Vec<u8> {
        vec![0; bytes]
    }

    fn query(&self, (): ()) {}
}

#[test]
fn cached_responses_count_as_memory_until_they_are_replaced_or_evicted() {
    let mut sessions = Sessions::with_limit(Padding, 2);
    let execute = |client, seq, command| Command::Execute {
        client: ClientId::lowest(client),
        seq: SeqNum(seq),
        command,
    };
    let register = || Command::Register { nonce: 0 };
    let steps = [
        (register(), 0),
        (execute(1, 1, 10_000), 10),
        (register(), 10),
        (execute(2, 1, 20_000), 30),
        (execute(2, 2, 5000), 15),
        (register(), 5),
    ];

    for (command, kilobytes) in steps {
        sessions.apply(command);
        let snapshot = Bytes::from(sessions.snapshot().into_bytes());
        let restored = paxosrsm::state_machine::restore::<Sessions<Padding>>(&snapshot);
        assert_eq!(sessions.usage().memory_bytes() / 1000, kilobytes);
        assert_eq!(restored.expect("a snapshot").usage().overhead, sessions.usage().overhead);
    }
}
