//! Validation of requests by the server and the client.

use bytes::Bytes;
use kvpaxos::{Command, Connections, Error, Expect, MAX_KEY, MAX_VALUE, Query};
use paxosrsm::{
    ClientId, Codec, RequestError, SeqNum, clerk::AttemptResult, message::ClientRequest, sessions,
};
use protocol::NodeId;

use crate::{b, harness::in_memory};

/// Sends a request without client-side validation, and returns the server's error.
async fn expect_error(connections: &Connections, request: ClientRequest) -> RequestError {
    let mut retries = net::Retries::new(std::time::Duration::MAX);
    match connections.attempt(NodeId(1), request, &mut retries).await {
        AttemptResult::Error(error) => error,
        other => panic!("{other:?}"),
    }
}

fn command_request(bytes: Bytes) -> ClientRequest {
    ClientRequest { is_command: true, bytes, membership: None }
}

fn query_request(bytes: Bytes) -> ClientRequest {
    ClientRequest { is_command: false, bytes, membership: None }
}

fn in_session(command: Command) -> Bytes {
    let client = ClientId::lowest(1);
    let seq = SeqNum(1);
    sessions::Command::Execute { client, seq, command }.to_bytes()
}

#[virtual_time::test]
async fn invalid_requests_are_rejected_before_logging() {
    let cluster = in_memory().await;
    cluster.kv_client(1).put(b("k"), b("v")).await.expect("put");
    let leader = cluster.kv_leader().await;
    let connections = cluster.kv_connections("client");
    let commands = cluster.kv_status(leader).await.replica.commands;

    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    for command in [
        Command::Put(bytes_of_len(MAX_KEY + 1), b("v")),
        Command::Put(b("k"), bytes_of_len(MAX_VALUE + 1)),
        Command::Append(bytes_of_len(MAX_KEY + 1), b("v")),
        Command::Cas {
            key: b("k"),
            expect: Expect::Value(bytes_of_len(MAX_VALUE + 1)),
            value: b("v"),
        },
        Command::Delete(bytes_of_len(MAX_KEY + 1)),
        // Each value is within its limit, but not the whole command.
        Command::Cas {
            key: b("k"),
            expect: Expect::Value(bytes_of_len(MAX_VALUE)),
            value: bytes_of_len(MAX_VALUE),
        },
        // A request larger than a frame is not even sent.
        Command::Delete(bytes_of_len(5 << 20)),
    ] {
        assert_eq!(
            expect_error(&connections, command_request(in_session(command))).await,
            RequestError::TooLarge
        );
    }
    let get = Query::Get(bytes_of_len(MAX_KEY + 1)).to_bytes();
    assert_eq!(expect_error(&connections, query_request(get)).await, RequestError::TooLarge);

    let valid = in_session(Command::Put(b("k"), b("v")));
    let longer = [&valid[..], b"x"].concat().into();
    let without_session = sessions::Command::Idempotent(Command::Append(b("k"), b("x"))).to_bytes();
    for bytes in (0..valid.len()).map(|cut| valid.slice(..cut)).chain([longer, without_session]) {
        assert_eq!(
            expect_error(&connections, command_request(bytes)).await,
            RequestError::Malformed
        );
    }
    for bytes in [&b""[..], b"\xFF", b"\x05\0\0\0abc"] {
        assert_eq!(
            expect_error(&connections, query_request(bytes.into())).await,
            RequestError::Malformed
        );
    }

    // Nothing was proposed, so nothing was logged anywhere.
    assert_eq!(cluster.kv_status(leader).await.replica.commands, commands);

    // The client checks the limits itself, and accepts sizes exactly at the limit.
    let mut client = cluster.kv_client(2);
    assert_eq!(client.put(bytes_of_len(MAX_KEY + 1), b("v")).await, Err(Error::TooLarge));
    assert_eq!(client.get(bytes_of_len(MAX_KEY + 1)).await, Err(Error::TooLarge));
    client
        .put(bytes_of_len(MAX_KEY), bytes_of_len(MAX_VALUE))
        .await
        .expect("key and value are at their limits");
    assert_eq!(client.append(bytes_of_len(MAX_KEY), b("x")).await, Err(Error::TooLarge));
    let stored = client.get(bytes_of_len(MAX_KEY)).await.expect("get").expect("the key exists");
    assert_eq!(stored.0.len(), MAX_VALUE);
}
