//! Hundreds of clients with the largest values, on all three ports of the smallest nodes.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use cluster::{Client, KeyRange};
use datastore::{MAX_VALUE, Scan};
use process_cluster::Topology;
use protocol::NodeId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};
use txn2pc::Op;

use super::assert_peaks_below_limit;
use crate::{
    harness::{NODES, TIMEOUT, TestCluster, lacks_linux},
    redis::{announced, client::encode},
};

const CLIENTS: usize = 200;
/// The keys take three quarters of the memory for data.
const KEYS: usize = 60;
/// Each workload runs at least this long, and until the node's own port has served [`MIN_SERVED`] requests.
/// The other two ports close connections beyond their budget, and may serve hardly any.
const MIN_TIME: Duration = Duration::from_secs(3);
const MIN_SERVED: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Workload {
    Read,
    Write,
    List,
    Transact,
}

#[derive(Clone)]
enum Port {
    Own(Arc<Client>),
    Redis(SocketAddr),
    Http(SocketAddr),
}

impl Port {
    /// Sends one request, and returns whether it has succeeded.
    async fn call(&self, workload: Workload, key: &str, value: &'static str) -> bool {
        match self {
            Self::Own(client) => call_own(client, workload, key.to_owned().into(), value).await,
            Self::Redis(addr) => {
                let get = encode(&["get", key]);
                let set = || encode(&["set", key, value]);
                let request = match workload {
                    Workload::Read => get,
                    Workload::Write => set(),
                    Workload::List => encode(&["keys", "*"]),
                    Workload::Transact => {
                        [encode(&["multi"]), get, set(), encode(&["exec"])].concat()
                    }
                };
                let reply = exchange(*addr, &[request, encode(&["quit"])].concat()).await;
                // No key or value has the minus sign with which an error begins.
                reply.is_ok_and(|reply| reply.ends_with(b"\n+OK\r\n") && !reply.contains(&b'-'))
            }
            Self::Http(addr) => {
                let (line, body) = match workload {
                    Workload::Read => (format!("GET /v1/kv/{key}"), String::new()),
                    Workload::Write => (format!("PUT /v1/kv/{key}"), value.to_owned()),
                    Workload::List => (format!("GET /v1/kv/?prefix={key}"), String::new()),
                    Workload::Transact => (
                        "POST /v1/txn".to_owned(),
                        format!(
                            r#"{{"then":[{{"get":"{key}"}},{{"put":"{key}","value":"{value}"}}]}}"#
                        ),
                    ),
                };
                let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
                let request = format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n{body}");
                exchange(*addr, request.as_bytes())
                    .await
                    .is_ok_and(|reply| reply.starts_with(b"HTTP/1.1 20"))
            }
        }
    }
}

async fn call_own(client: &Client, workload: Workload, key: Bytes, value: &'static str) -> bool {
    match workload {
        Workload::Read => client.get(key).await.is_ok(),
        Workload::Write => client.put(key, value).await.is_ok(),
        Workload::List => client.store().scan(Scan::new(KeyRange::prefix(key))).await.is_ok(),
        Workload::Transact => {
            let ops = vec![Op::Get, Op::Put(value.into())];
            client.transactions().update(key, Vec::new(), ops).await.is_ok()
        }
    }
}

/// Sends `request` on a new connection, and reads until the node closes it.
async fn exchange(addr: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(addr).await?;
    let mut reply = Vec::new();
    stream.write_all(request).await?;
    stream.read_to_end(&mut reply).await?;
    Ok(reply)
}

#[tokio::test]
#[ignore = "long"]
async fn timing_smallest_nodes_survive_200_clients_on_each_port() {
    if lacks_linux("/proc") {
        return;
    }
    if net::raise_open_file_limit() < 20 * CLIENTS {
        return simulator::report_skipped("the limit of open files is too low");
    }
    let mut store = TestCluster::unstarted(Topology::Start(3));
    store.variables.push(("SYNOD_MEMORY", "256MiB".into()));
    let mut store = store.started();
    let log = store.log(NodeId(1));
    let (_, url) = log.split_once("http://").unwrap();
    let http = url.lines().next().unwrap().parse().unwrap();
    let value: &str = "v".repeat(MAX_VALUE).leak();
    let mut ports = Vec::new();
    for number in 0..CLIENTS {
        let client = Client::connect(store.client_addr()).await.unwrap().with_timeout(TIMEOUT);
        if number < KEYS {
            client.put(format!("k{number}"), value).await.unwrap();
        }
        ports.push([Port::Own(client.into()), Port::Redis(announced(&log)), Port::Http(http)]);
    }

    for workload in [Workload::Read, Workload::Write, Workload::List, Workload::Transact] {
        let served = Arc::<[AtomicUsize; 3]>::default();
        let mut clients = JoinSet::new();
        for (number, ports) in ports.iter().enumerate() {
            for (index, port) in ports.iter().cloned().enumerate() {
                let served = Arc::clone(&served);
                let key = format!("k{}", number % KEYS);
                clients.spawn(async move {
                    loop {
                        if port.call(workload, &key, value).await {
                            _ = served[index].fetch_add(1, Relaxed);
                        } else {
                            sleep(RETRY_DELAY).await;
                        }
                    }
                });
            }
        }
        let start = Instant::now();
        while start.elapsed() < MIN_TIME || served[0].load(Relaxed) < MIN_SERVED {
            assert!(start.elapsed() < TIMEOUT, "{workload:?}: the ports have served {served:?}");
            sleep(RETRY_DELAY).await;
        }
        clients.shutdown().await;
        println!("{workload:?}: the ports have served {served:?} in {:?}", start.elapsed());
        for node in &NODES {
            store.check_alive(*node).unwrap();
        }
        assert_peaks_below_limit(&store);
    }
    let start = Instant::now();
    for port in &ports[0] {
        while !port.call(Workload::Transact, "k0", value).await {
            assert!(start.elapsed() < TIMEOUT, "a port does not serve after the load");
            sleep(RETRY_DELAY).await;
        }
    }
}
