//! Benchmarks RPCs through `net` or through bare tarpc, with the same codec and socket options.
//! Request and reply have the same size.
//!
//! Bare tarpc runs one task for each request, as its documentation shows. Server and client are
//! two threads of one process, each with a current-thread runtime.

use std::{future::ready, sync::Arc, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use futures_util::StreamExt;
use net::{
    Addr, ConnectionLimits, Network, PeerTransport, Peers, PeersConfig, RpcService, Server,
    TcpNetwork,
    codec::{ClientCodec, Incoming, Outgoing, ServerCodec},
    limits::MAX_PEER_FRAME,
};
use peers::{duration, flag};
use protocol::NodeId;
use serde_json::Value;
use tarpc::server::{BaseChannel, Channel};
use testbed::{check_failed, measure};
use tokio::sync::oneshot;
use tokio_util::codec::Framed;

/// The allocator of `synod`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SERVER: NodeId = NodeId(1);

fn main() -> Result<()> {
    let is_bare = flag::<String>("--side")? == "tarpc";
    let (listening, addr) = oneshot::channel();
    std::thread::spawn(move || serve(is_bare, listening));
    let addr = addr.blocking_recv()?;
    peers::run(async |_| {
        if is_bare {
            let framed = Framed::new(
                TcpNetwork.connect(&addr).await?,
                ClientCodec::new(MAX_PEER_FRAME, Incoming::decode::<Bytes>),
            );
            let client = tarpc::client::new(tarpc::client::Config::default(), framed).spawn();
            let call = async move |bytes| {
                Ok(client.call(tarpc::context::current(), Outgoing::new(bytes)).await?)
            };
            return run_clients(call).await;
        }
        let config = PeersConfig {
            identity: net::Identity::client(),
            service: "echo".into(),
            addrs: [(SERVER, addr)].into(),
            limits: ConnectionLimits::PEER,
            call_timeout: |_: &Bytes| Duration::from_secs(10),
            seed: 1,
        };
        let peers = Peers::<Bytes, Bytes>::new(Arc::new(TcpNetwork), config);
        run_clients(async move |bytes| Ok(peers.call(SERVER, bytes).await?)).await
    })
}

/// Serves until the process ends.
#[tokio::main(flavor = "current_thread")]
async fn serve(is_bare: bool, listening: oneshot::Sender<Addr>) -> Result<()> {
    let reply = payload()?;
    let mut listener = TcpNetwork.listen(&Addr::any()).await?;
    let _ = listening.send(listener.addr());
    if is_bare {
        let framed = Framed::new(
            listener.accept().await?,
            ServerCodec::new(MAX_PEER_FRAME, Incoming::decode::<Bytes>),
        );
        let handler = move |_, _| ready(Ok(Outgoing::new(reply)));
        let requests = BaseChannel::with_defaults(framed).execute(tarpc::server::serve(handler));
        requests.for_each(|request| async { drop(tokio::spawn(request)) }).await;
        return Ok(());
    }
    let echo =
        RpcService::from_fn(ConnectionLimits::PEER, move |_, _: Bytes| ready(Ok(reply.clone())));
    let _running = Server::new(net::Identity::fixed(protocol::ClusterId(0), SERVER))
        .mount("echo", echo)
        .start(listener);
    std::future::pending().await
}

fn payload() -> Result<Bytes> {
    Ok(vec![7; peers::size()?].into())
}

async fn run_clients<R>(call: impl AsyncFn(Bytes) -> Result<R> + 'static) -> Result<Value> {
    let (call, payload) = (std::rc::Rc::new(call), payload()?);
    let clients = (0..flag::<u32>("--in-flight")?).map(|_| {
        let (call, payload) = (call.clone(), payload.clone());
        async move || call(payload.clone()).await.map(|_| "call").map_err(check_failed)
    });
    let times = (duration("--warmup")?, duration("--duration")?);
    let mut report = measure(clients.collect(), times, &[]).await?;
    // This process runs both ends.
    report["cpu_us_per_op"] = report["client_cpu_us_per_op"].take();
    Ok(report)
}
