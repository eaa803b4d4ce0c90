//! The bytes that nodes of two versions must both understand.

use net::{
    codec::Outgoing,
    hello::{Hello, HelloError, Refusal, answer, greet, hear},
};
use protocol::NodeId;
use sim::golden::Golden;
use tarpc::{ClientMessage, Response, trace};
use tokio_util::codec::{Decoder, Encoder};

use crate::codec::{self, request, server};

#[tokio::test]
async fn golden_bytes_of_greetings_and_frames() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/wire.txt");
    golden.about("what a caller says first: magic, version, length, then cluster, node, service");
    let client = Hello { cluster: 7, node: None, service: "kv".to_owned() };
    let node = Hello { cluster: u64::MAX, node: Some(NodeId(3)), service: "paxos".to_owned() };
    let accepted = said(Ok(NodeId(2))).await;
    for (name, hello) in [("hello of a client", client), ("hello of a node", node)] {
        let mut stream = tokio::io::join(&accepted[..], Vec::new());
        assert_eq!(greet(&mut stream, &hello).await.expect("accepted"), NodeId(2));
        let (_, bytes) = stream.into_inner();
        assert_eq!(hear(&mut &bytes[..]).await.expect("a greeting"), hello);
        golden.hold(name, &bytes);
    }
    golden.about("what it hears: the server's node, or why not");
    golden.hold("accepted", &accepted);
    let (name, all) = sim::variants!(Refusal:
        "wrong cluster" => Refusal::WrongCluster { .. },
        "wrong version" => Refusal::WrongVersion { .. },
        "unknown service" => Refusal::UnknownService,
        "too many" => Refusal::TooMany,
        "not a member" => Refusal::NotAMember,
    );
    let refusals = [
        Refusal::WrongCluster { ours: 300 },
        Refusal::WrongVersion { ours: 1 },
        Refusal::UnknownService,
        Refusal::TooMany,
        Refusal::NotAMember,
    ];
    assert_eq!(refusals.iter().map(name).collect::<Vec<_>>(), all);
    for refusal in refusals {
        let bytes = said(Err(refusal.clone())).await;
        let hello = Hello { cluster: 1, node: None, service: "kv".to_owned() };
        let heard = greet(&mut tokio::io::join(&bytes[..], Vec::new()), &hello).await;
        assert!(matches!(heard, Err(HelloError::Refused(why)) if why == refusal));
        golden.hold(name(&refusal), &bytes);
    }
    golden.about("a call, length first: variant, time left, trace, number, message");
    let mut bytes = bytes::BytesMut::new();
    codec::client().encode(request("hi"), &mut bytes).unwrap();
    golden.hold("request", &bytes.split());
    let trace_context = trace::Context::default();
    codec::client()
        .encode(ClientMessage::Cancel { trace_context, request_id: 300 }, &mut bytes)
        .unwrap();
    golden.hold("cancel", &bytes);
    let cancel = server().decode(&mut bytes).unwrap();
    assert!(matches!(cancel, Some(ClientMessage::Cancel { request_id: 300, .. })));
    let reply = Response { request_id: 300, message: Ok(Outgoing::new("ho")) };
    server().encode(reply, &mut bytes).unwrap();
    golden.hold("answer", &bytes);
    golden.end();
}

async fn said(verdict: Result<NodeId, Refusal>) -> Vec<u8> {
    let mut bytes = Vec::new();
    answer(&mut bytes, verdict).await.expect("memory");
    bytes
}
