//! What is refused, and that nothing is logged for it.

use bytes::Bytes;
use kvpaxos::{Command, Connections, Error, Expect, MAX_KEY, MAX_VALUE, Question};
use paxosrsm::{Ask, ClientId, Coded, Refused, RequestNo, clerk::Heard, sessions};
use protocol::NodeId;

use crate::{b, group::in_memory};

/// Sends a request without the checks of a client, and returns why it was refused.
async fn refusal(connections: &Connections, changes: bool, bytes: Bytes) -> Refused {
    match connections.attempt(NodeId(1), Ask { changes, bytes }).await {
        (Heard::Refused(refused), _) => refused,
        other => panic!("{other:?}"),
    }
}

fn request(command: Command) -> Bytes {
    let (client, request) = (ClientId(1), RequestNo(1));
    sessions::Command::Do { client, request, command }.to_bytes()
}

#[tokio::test(start_paused = true)]
async fn oversized_and_malformed_requests_are_refused_before_the_log() {
    let servers = in_memory().await;
    servers.client(1).put(b("k"), b("v")).await.expect("put");
    let (leader, peers) = (servers.leader().await, servers.connections());
    let batches = servers.status(leader).await.replica.agreement.batches;
    let sized = |size: usize| Bytes::from(vec![b'x'; size]);
    for command in [
        Command::Put(sized(MAX_KEY + 1), b("v")),
        Command::Put(b("k"), sized(MAX_VALUE + 1)),
        Command::Append(sized(MAX_KEY + 1), b("v")),
        Command::Cas(b("k"), Expect::Value(sized(MAX_VALUE + 1)), b("v")),
        Command::Delete(sized(MAX_KEY + 1)),
        // Each value is within its limit, but not the whole command.
        Command::Cas(b("k"), Expect::Value(sized(MAX_VALUE)), sized(MAX_VALUE)),
        // More than a frame is never sent.
        Command::Delete(sized(5 << 20)),
    ] {
        assert_eq!(refusal(&peers, true, request(command)).await, Refused::TooLarge);
    }
    let get = Question::Get(sized(MAX_KEY + 1)).to_bytes();
    assert_eq!(refusal(&peers, false, get).await, Refused::TooLarge);
    let whole = request(Command::Put(b("k"), b("v")));
    let longer = [&whole[..], b"x"].concat().into();
    let without_session = sessions::Command::Bare(Command::Append(b("k"), b("x"))).to_bytes();
    for bytes in (0..whole.len()).map(|cut| whole.slice(..cut)).chain([longer, without_session]) {
        assert_eq!(refusal(&peers, true, bytes).await, Refused::Malformed);
    }
    for bytes in [&b""[..], b"\xFF", b"\x05\0\0\0abc"] {
        assert_eq!(refusal(&peers, false, bytes.into()).await, Refused::Malformed);
    }
    // Nothing was proposed, so nothing was logged anywhere.
    assert_eq!(servers.status(leader).await.replica.agreement.batches, batches);
    // A client knows without asking; at the limit everything works.
    let mut client = servers.client(2);
    assert_eq!(client.put(sized(MAX_KEY + 1), b("v")).await, Err(Error::TooLarge));
    assert_eq!(client.get(sized(MAX_KEY + 1)).await, Err(Error::TooLarge));
    client.put(sized(MAX_KEY), sized(MAX_VALUE)).await.expect("both at their limit");
    assert_eq!(client.append(sized(MAX_KEY), b("x")).await, Err(Error::TooLarge));
    let kept = client.get(sized(MAX_KEY)).await.expect("get").expect("there");
    assert_eq!(kept.0.len(), MAX_VALUE);
}
