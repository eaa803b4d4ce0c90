//! TLS: whom each side refuses and with which words, the roles, and the renewal of files.

use std::{
    fs,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;
use net::{
    Addr, CallError, ConnectionLimits, Denied, Identity, MemoryNetwork, Network, Role, RpcService,
    Server, TcpNetwork, Tls, conformance, fetch_info,
    handshake::INFO_SERVICE,
    limits::{HANDSHAKE_TIMEOUT, MAX_HANDSHAKES},
    tls::{CA_FILE, Certificates, file_names},
};
use protocol::{ClusterId, NodeId};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::client::TlsStream;

use crate::echo_service::{self, CountersExt, Reply, Request};

const DAY: Duration = Duration::from_secs(86_400);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A root, and an intermediate authority that signs.
struct Authority {
    root: CertifiedIssuer<'static, KeyPair>,
    signer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Self {
        Self::expiring(name, SystemTime::now() + 3650 * DAY)
    }

    /// Returns an authority whose root expires at `expiry`.
    fn expiring(name: &str, expiry: SystemTime) -> Self {
        let params = |level: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, format!("{name} {level}"));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let mut root = params("root");
        let since_1970 = expiry.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        root.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
        let root = CertifiedIssuer::self_signed(root, key()).unwrap();
        Self { signer: CertifiedIssuer::signed_by(params("signer"), key(), &root).unwrap(), root }
    }

    /// Returns a directory with the files of `role`, whose certificate has the DNS name `name`.
    fn issue_named(&self, role: Role, name: String, expiry: SystemTime) -> TempDir {
        let dir = TempDir::new().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name]).unwrap();
        let since_1970 = expiry.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
        let chain = params.signed_by(&key, &self.signer).unwrap().pem() + &self.signer.pem();
        let [certificate, key_file] = file_names(role);
        fs::write(dir.path().join(certificate), chain).unwrap();
        fs::write(dir.path().join(key_file), key.serialize_pem()).unwrap();
        fs::write(dir.path().join(CA_FILE), self.root.pem()).unwrap();
        dir
    }

    fn issue(&self, role: Role) -> TempDir {
        self.issue_named(role, role.dns_name(), SystemTime::now() + DAY)
    }

    fn tcp(&self, role: Role) -> Arc<dyn Network> {
        over(TcpNetwork, &self.issue(role), role)
    }

    /// Connects as a program would that trusts this authority, and has no certificate.
    async fn connect_anonymously(&self, stream: net::Connection) -> TlsStream<net::Connection> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.root.der().clone()).unwrap();
        #[allow(deprecated, reason = "it takes the provider of the features")]
        let config = rustls::ClientConfig::builder().with_root_certificates(roots);
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
        connector.connect(Role::Node.dns_name().try_into().unwrap(), stream).await.unwrap()
    }
}

fn over(network: impl Network, dir: &TempDir, role: Role) -> Arc<dyn Network> {
    Arc::new(Tls::new(Arc::new(network), Certificates::load(dir.path(), role).unwrap()))
}

/// Asserts that a client on `network` is refused for good, with `message`.
async fn assert_denied(network: &dyn Network, addr: &Addr, message: &str) {
    let hello = Identity::client().hello(INFO_SERVICE);
    let error = fetch_info(network, addr, &hello, TIMEOUT).await.unwrap_err();
    assert!(error.is_denied() && error.to_string().contains(message), "{error:?}");
}

#[tokio::test]
async fn tls_conforms_over_tcp_and_memory() {
    let authority = Authority::new("ours");
    conformance::network(authority.tcp(Role::Node)).await;
    conformance::network(over(MemoryNetwork::new(), &authority.issue(Role::Node), Role::Node))
        .await;
}

/// This test runs in real time, because no seed decides the keys of TLS.
#[tokio::test]
async fn silent_handshakes_are_bounded_and_delay_nobody() {
    let memory = MemoryNetwork::new();
    let tls = over(memory.clone(), &Authority::new("ours").issue(Role::Node), Role::Node);
    let server = echo_service::serve(&*tls).await;
    let mut silent = Vec::new();
    for _ in 0..2 * MAX_HANDSHAKES {
        let mut stream = memory.connect(&server.addr).await.unwrap();
        // The start of a handshake record.
        stream.write_all(&[22, 3, 1]).await.unwrap();
        silent.push(stream);
    }
    echo_service::echo(&echo_service::peers(tls, &server.addr), "meanwhile").await;
    let newest = silent.last_mut().unwrap();
    assert!(newest.read(&mut [0]).now_or_never().is_none(), "the caller has waited for a timeout");
    assert!(server.count("open") <= MAX_HANDSHAKES as u64 + 1);
    for mut stream in silent {
        let closed = tokio::time::timeout(2 * HANDSHAKE_TIMEOUT, stream.read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    }
}

#[tokio::test]
async fn caller_cannot_choose_the_slow_key_exchange() {
    let memory = MemoryNetwork::new();
    let authority = Authority::new("ours");
    let tls = over(memory.clone(), &authority.issue(Role::Node), Role::Node);
    let server = echo_service::serve(&*tls).await;
    // With its defaults, rustls asks for P-384 first.
    let stream = authority.connect_anonymously(memory.connect(&server.addr).await.unwrap()).await;
    let (_, session) = stream.get_ref();
    let group = session.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519);
}

#[tokio::test]
async fn each_role_includes_the_lower_ones() {
    let authority = Authority::new("ours");
    let role_for = |request: &Request| match request {
        Request::Zeros(index) => Role::ALL[*index],
        _ => Role::Client,
    };
    let handle = |caller: net::Caller, _| std::future::ready(Ok(Reply::PeerId(caller.node)));
    let service = RpcService::with_roles(ConnectionLimits::CLIENT, role_for, handle);
    let identity = Identity::fixed(ClusterId(echo_service::CLUSTER), echo_service::SERVER);
    let server = Server::new(identity).mount("echo", service);
    let server = echo_service::serve_with(&*authority.tcp(Role::Node), &Addr::any(), server).await;

    for role in Role::ALL {
        let peers = echo_service::peers_with(authority.tcp(role), &server.addr, Identity::client());
        for (index, needed) in Role::ALL.into_iter().enumerate() {
            match echo_service::call(&peers, Request::Zeros(index)).await {
                Err(CallError::Denied(denied)) => {
                    assert!(role < needed && denied == Denied(needed));
                }
                result => assert!(role >= needed && result.is_ok(), "{role}: {result:?}"),
            }
        }

        let as_node = echo_service::peers(authority.tcp(role), &server.addr);
        match echo_service::call(&as_node, Request::WhoAmI).await {
            Ok(_) => assert_eq!(role, Role::Node, "it has named a node id"),
            Err(error) => assert!(role < Role::Node && error.to_string().contains("role `node`")),
        }
    }
}

#[test]
fn client_that_names_a_node_is_logged_unless_it_has_taken_the_server_for_a_new_one() {
    // A subscriber belongs to the process.
    simulator::in_own_process(|| {
        let file = tempfile::NamedTempFile::new().unwrap();
        tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap()).init();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let authority = Authority::new("ours");
            let server = echo_service::serve(&*authority.tcp(Role::Node)).await;
            let network = authority.tcp(Role::Client);
            for (node, is_logged) in [(0, false), (7, true)] {
                let hello = Identity::caller(Some(NodeId(node))).hello(INFO_SERVICE);
                let error = fetch_info(&*network, &server.addr, &hello, TIMEOUT).await.unwrap_err();
                assert!(error.is_denied(), "{error:?}");
                let log = fs::read_to_string(file.path()).unwrap();
                assert_eq!(log.contains("refused a connection"), is_logged, "{log}");
            }
        });
    });
}

#[tokio::test]
async fn plain_text_and_tls_refuse_each_other() {
    let tls = Authority::new("ours").tcp(Role::Node);
    let secure = echo_service::serve(&*tls).await;
    let plain = echo_service::serve(&TcpNetwork).await;
    assert_denied(&TcpNetwork, &secure.addr, "uses TLS: use certificates").await;
    assert_denied(&*tls, &plain.addr, "does not use TLS").await;
}

#[tokio::test]
async fn server_refuses_foreign_expired_and_missing_certificates() {
    let ours = Authority::new("ours");
    let foreign = Authority::new("foreign");
    let server = echo_service::serve(&*ours.tcp(Role::Node)).await;
    let expiry = SystemTime::now() + Duration::from_secs(3);
    let expiring = ours.issue_named(Role::Node, Role::Node.dns_name(), expiry);
    let expiring = over(TcpNetwork, &expiring, Role::Node);

    let intruder = foreign.issue(Role::Node);
    fs::write(intruder.path().join(CA_FILE), foreign.root.pem() + &ours.root.pem()).unwrap();
    let intruder = over(TcpNetwork, &intruder, Role::Node);
    assert_denied(&*intruder, &server.addr, "does not know the authority").await;

    let mut stream =
        ours.connect_anonymously(TcpNetwork.connect(&server.addr).await.unwrap()).await;
    let error = stream.read(&mut [0]).await.unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    drop(stream);

    // A certificate is valid through its last second.
    let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
    tokio::time::sleep(left + Duration::from_secs(1)).await;
    assert_denied(&*expiring, &server.addr, "this side's certificate has expired").await;
    server.wait_for_count("refused_certificate", 3).await;
}

#[tokio::test]
async fn only_a_node_of_the_same_authority_can_be_a_server() {
    let ours = Authority::new("ours");
    let foreign = Authority::new("foreign");
    for (impostor, message) in [
        (ours.tcp(Role::Admin), "node.synod.internal"),
        (foreign.tcp(Role::Node), "from another authority"),
    ] {
        let server = echo_service::serve(&*impostor).await;
        assert_denied(&*ours.tcp(Role::Client), &server.addr, message).await;
    }
}

#[tokio::test]
async fn anonymous_client_gets_the_nodes_certificate() {
    let authority = Authority::new("ours");
    let certificates = Certificates::load(authority.issue(Role::Node).path(), Role::Node).unwrap();
    let (client, server) = tokio::io::duplex(1 << 16);
    let (mut client, server) = tokio::join!(
        authority.connect_anonymously(Box::new(client)),
        certificates.accept_anonymous(Box::new(server))
    );
    let mut server = server.unwrap();
    server.write_u8(7).await.and(server.flush().await).unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn bad_files_are_ignored_and_renewed_ones_are_used() {
    let old = Authority::new("old");
    let new = Authority::new("new");
    let dir = old.issue(Role::Node);
    let certificates = Certificates::load(dir.path(), Role::Node).unwrap();
    let server = echo_service::serve(&Tls::new(Arc::new(TcpNetwork), certificates.clone())).await;

    let read = |dir: &TempDir, name| fs::read_to_string(dir.path().join(name)).unwrap();
    let now = SystemTime::now();
    let name = Role::Node.dns_name();
    let renewed = new.issue_named(Role::Node, name.clone(), now + 9 * DAY);
    let expired = old.issue_named(Role::Node, name, now - DAY);
    let of_client = old.issue_named(Role::Node, Role::Client.dns_name(), now + DAY);

    for (name, text, problem) in [
        ("node.crt", read(&dir, "node.crt")[..200].to_owned(), "not a PEM certificate"),
        ("node.crt", read(&expired, "node.crt"), "has expired"),
        ("node.crt", read(&of_client, "node.crt"), "lacks the role `node`"),
        ("node.crt", read(&renewed, "node.crt"), "from another authority"),
        ("node.key", read(&renewed, "node.key"), "not the certificate's PEM key"),
        (CA_FILE, String::new(), "not a list of PEM certificates"),
    ] {
        let before = read(&dir, name);
        fs::write(dir.path().join(name), text).unwrap();
        let error = certificates.reload().unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(problem), "{error}");
        echo_service::echo(&echo_service::peers(old.tcp(Role::Node), &server.addr), name).await;
        fs::write(dir.path().join(name), before).unwrap();
    }
    assert!(certificates.expires_at() < now + 2 * DAY);

    for name in [CA_FILE, "node.crt", "node.key"] {
        fs::write(dir.path().join(name), read(&renewed, name)).unwrap();
    }
    certificates.reload().unwrap();
    assert!(certificates.expires_at() > now + 8 * DAY);
    echo_service::echo(&echo_service::peers(new.tcp(Role::Node), &server.addr), "new").await;
    assert_denied(&*old.tcp(Role::Node), &server.addr, "another authority").await;
}

#[test]
fn expiry_counts_the_own_authority_and_no_other() {
    let now = SystemTime::now();
    let own = Authority::expiring("same name", now + 20 * DAY);
    let retired = Authority::expiring("same name", now + DAY);
    let next = Authority::new("same name");
    let dir = own.issue_named(Role::Node, Role::Node.dns_name(), now + 365 * DAY);
    let all = [&retired, &own, &next].map(|authority| authority.root.pem()).concat();
    fs::write(dir.path().join(CA_FILE), all).unwrap();

    let certificates = Certificates::load(dir.path(), Role::Node).unwrap();
    assert!((now + 19 * DAY..now + 21 * DAY).contains(&certificates.expires_at()));
    let warning = certificates.expiry_warning().unwrap();
    assert!(warning.contains("ca.crt, which expires in 19 days"), "{warning}");
}
