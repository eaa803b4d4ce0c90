//! The input is read as a handshake, as a stream of frames, and as a message of every service.

#![no_main]

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use fuzz::{golden, round_trip};
use net::{
    ConnectionLimits, Identity,
    codec::{ClientCodec, Incoming, ServerCodec},
    handshake,
};
use paxosrsm::{Codec, StateMachine, message, sessions::Sessions};
use protocol::Gid;
use tokio_util::codec::Decoder;

const LAYERS: &str = "net viewservice pbservice paxos paxosrsm kvpaxos lockmgr shardmaster shardkv \
                      txn2pc datastore cluster";

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    fuzz::mutate(data, size, max_size, seed)
});

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    _ = handshake::read_hello(&mut &*input).now_or_never();
    let mut server = tokio::io::join(input, Vec::new());
    let hello = Identity::client().hello("kv");
    _ = handshake::client_handshake(&mut server, &hello).now_or_never();

    let limit = ConnectionLimits::CLIENT.max_frame;
    frames(input, || ServerCodec::new(limit, Incoming::decode::<Bytes>));
    frames(input, || ClientCodec::new(limit, Incoming::decode::<Bytes>));
    _ = paxos::Message::read_from(input);

    let input = &Bytes::copy_from_slice(input);
    message::<paxos::Message>(input);
    message::<(Gid, message::Request<paxos::core::Request>)>(input);
    message::<message::Reply<paxos::core::Reply>>(input);
    message::<viewservice::Request>(input);
    message::<viewservice::Reply>(input);
    message::<pbservice::Request>(input);
    message::<pbservice::Reply>(input);
    message::<cluster::message::Request>(input);
    message::<cluster::message::Reply>(input);
    _ = paxos::Value::Data(input.clone()).commands();

    results::<Sessions<kvpaxos::Store>>(input);
    results::<Sessions<shardmaster::ShardMaster>>(input);
    results::<Sessions<cluster::registry::Registry>>(input);
    results::<lockmgr::LockStateMachine>(input);
    // These include the results of `txn2pc` and `shardkv`.
    results::<datastore::Store>(input);
});

/// Checks that the number of frames does not depend on how the bytes arrive.
fn frames<D: Decoder>(input: &[u8], new_codec: impl Fn() -> D) {
    let count = |read_bytes| {
        let mut codec = new_codec();
        let mut buffer = BytesMut::new();
        let mut count = 0;
        for read in input.chunks(read_bytes) {
            buffer.extend_from_slice(read);
            while codec.decode(&mut buffer).map_err(|_| count)?.is_some() {
                count += 1;
            }
        }
        codec.decode_eof(&mut buffer).map(|_| count).map_err(|_| count)
    };
    assert_eq!(count(3), count(usize::MAX));
}

/// Also prints the message, as a line of the log would.
fn message<T: Codec + Debug>(input: &Bytes) {
    _ = round_trip::<T>(input).map(|message| format!("{message:?}"));
}

fn results<M: StateMachine>(input: &Bytes) {
    round_trip::<M::Response>(input);
    round_trip::<M::QueryResult>(input);
}

fn init() {
    // The tags with which `paxosrsm` wraps the messages of a core and the responses of a service.
    let prefixes: [&[u8]; 5] = [&[], &[0], &[1], &[0, 0], &[0; 6]];
    let messages = LAYERS.split(' ').flat_map(|layer| golden(layer, ""));
    fuzz::seed(
        "wire",
        messages.flat_map(|message| prefixes.map(|prefix| [prefix, &message].concat())),
    );
}
