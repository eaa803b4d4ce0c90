//! Golden bytes of the handshake and of frames.

use std::assert_matches;

use net::{
    codec::Outgoing,
    handshake::{
        ConnectionRefusal, HandshakeError, Hello, NodeInfo, VERSIONS, client_handshake, read_hello,
        write_reply,
    },
};
use protocol::{ClusterId, NodeId};
use simulator::Golden;
use tarpc::{ClientMessage, Response, trace};
use tokio_util::codec::{Decoder, Encoder};

use crate::codec::{self, request, server};

#[tokio::test]
async fn handshakes_and_frames_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/wire.txt");
    golden.section("Hello: magic, versions, length, cluster, node, service");
    let client = net::Identity::client().hello("kv");
    let node = Hello {
        cluster: Some(ClusterId(u64::MAX)),
        node: Some(NodeId(3)),
        service: "paxos".to_owned(),
        versions: VERSIONS,
    };
    let accepted = encode_reply(Ok(node_info())).await;
    for (name, hello) in [("hello of a client", client), ("hello of a node", node)] {
        let mut stream = tokio::io::join(&accepted[..], Vec::new());
        assert_eq!(client_handshake(&mut stream, &hello).await.expect("accepted"), node_info());
        let (_, bytes) = stream.into_inner();
        assert_eq!(read_hello(&mut &bytes[..]).await.expect("a valid hello"), hello);
        golden.add(name, &bytes);
    }

    golden.section("Handshake replies: the server's id, cluster and peers, or a refusal");
    golden.add("accepted", &accepted);
    let (name_of, all_names) = simulator::variants!(ConnectionRefusal:
        "wrong cluster" => ConnectionRefusal::WrongCluster { .. },
        "wrong version" => ConnectionRefusal::WrongVersion { .. },
        "unknown service" => ConnectionRefusal::UnknownService,
        "not a member" => ConnectionRefusal::NotAMember,
        "not founded" => ConnectionRefusal::NotFounded { .. },
        "denied" => ConnectionRefusal::Denied(_),
    );
    let refusals = [
        ConnectionRefusal::WrongCluster { expected: ClusterId(300) },
        ConnectionRefusal::WrongVersion { expected: VERSIONS },
        ConnectionRefusal::UnknownService,
        ConnectionRefusal::NotAMember,
        ConnectionRefusal::NotFounded { missing: "h:3".to_owned() },
        ConnectionRefusal::Denied(net::Denied(net::Role::Node)),
    ];
    assert_eq!(refusals.iter().map(name_of).collect::<Vec<_>>(), all_names);

    for refusal in refusals {
        let bytes = encode_reply(Err(refusal.clone())).await;
        let hello = net::Identity::client().hello("kv");
        let received = client_handshake(&mut tokio::io::join(&bytes[..], Vec::new()), &hello).await;
        assert_matches!(received, Err(HandshakeError::Refused(reason)) if reason == refusal);
        golden.add(name_of(&refusal), &bytes);
    }

    golden.section("Frames. A request has length, variant, time left, id, message");
    let mut bytes = bytes::BytesMut::new();
    codec::client().encode(request("hi"), &mut bytes).unwrap();
    golden.add("request", &bytes.split());

    let trace_context = trace::Context::default();
    codec::client()
        .encode(ClientMessage::Cancel { trace_context, request_id: 300 }, &mut bytes)
        .unwrap();
    golden.add("cancel", &bytes);
    let cancel = server().decode(&mut bytes).unwrap();
    assert_matches!(cancel, Some(ClientMessage::Cancel { request_id: 300, .. }));

    let reply = Response { request_id: 300, message: Ok(Outgoing::new("ho")) };
    server().encode(reply, &mut bytes).unwrap();
    golden.add("reply", &bytes);

    add_errors(&mut golden);
    golden.finish();
}

fn add_errors(golden: &mut Golden) {
    golden
        .section("Error replies, which a client recognizes by their text; the names of the roles");
    let encode = |message| {
        let mut bytes = bytes::BytesMut::new();
        server().encode(Response { request_id: 300, message }, &mut bytes).unwrap();
        bytes
    };
    let oversized = bytes::Bytes::from(vec![0; net::limits::MAX_PEER_FRAME]);
    let reply = codec::client().decode(&mut encode(Ok(Outgoing::new(oversized)))).unwrap().unwrap();
    let text = reply.message.err().unwrap().detail;
    golden.add("reply too large, up to the colon", text.split_once(':').unwrap().0.as_bytes());
    for role in net::Role::ALL {
        golden.add(&format!("needs {role}"), &encode(Err(net::Denied(role).into())));
        golden.add(&format!("{role} in a certificate"), role.dns_name().as_bytes());
    }
}

async fn encode_reply(result: Result<NodeInfo, ConnectionRefusal>) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_reply(&mut bytes, result).await.expect("writing to memory");
    bytes
}

fn node_info() -> NodeInfo {
    let addrs = [(NodeId(3), "h:3".into())].into();
    NodeInfo {
        node: NodeId(2),
        cluster: Some(ClusterId(7)),
        addrs,
        services: vec!["kv".into()],
        versions: VERSIONS,
    }
}
