//! The certificate files of a process: reads them, checks them, and follows their renewal.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier, verify_server_name},
    crypto::{
        CryptoProvider,
        ring::{self, kx_group},
    },
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{
        NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

use crate::{Role, mutex::lock};

/// The name of the file with the certificates of the trusted authorities.
pub const CA_FILE: &str = "ca.crt";

/// The interval at which the files are read again.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the names of the certificate and of the key for `role`, such as `node.crt` and `node.key`.
#[must_use]
pub fn file_names(role: Role) -> [String; 2] {
    ["crt", "key"].map(|extension| format!("{role}.{extension}"))
}

/// The reason why certificate files cannot be used, with the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {problem}", .path.display())]
pub struct CertificateError {
    path: PathBuf,
    problem: String,
}

/// A certificate with its key, and the trusted authorities, from the PEM files of one directory.
///
/// A thread reads the files every [`RELOAD_INTERVAL`], so that a slow disk delays no connection. If
/// they have changed and are valid, new connections use them. Otherwise it logs why not.
pub struct Certificates {
    dir: PathBuf,
    role: Role,
    current: Mutex<Arc<Configs>>,
}

/// The contents of the authorities' file, the certificate and the key.
type Files = [Vec<u8>; 3];

/// What one version of the files amounts to.
pub(super) struct Configs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) anonymous_server: Arc<ServerConfig>,
    expires_at: SystemTime,
    files: Files,
}

impl Certificates {
    /// Reads [`CA_FILE`] and the [files](file_names) of `role` from `dir`. The certificate may be
    /// followed by those of intermediate authorities.
    ///
    /// # Errors
    ///
    /// If a file is missing or malformed, or the certificate has expired, lacks `role`, or does not
    /// match the key or the authorities.
    pub fn load(dir: &Path, role: Role) -> Result<Arc<Self>, CertificateError> {
        let current = Mutex::new(Arc::new(Configs::new(dir, role, read(dir, role)?)?));
        let certificates = Arc::new(Self { dir: dir.to_owned(), role, current });
        let weak = Arc::downgrade(&certificates);
        let thread = std::thread::Builder::new().name("certificates".to_owned());
        let spawned = thread.spawn(move || follow(&weak));
        spawned.map_err(|cause| error(dir, format!("cannot be watched ({cause}): try again")))?;
        Ok(certificates)
    }

    /// Returns the time at which the certificate in use expires, or an intermediate one before it.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.current().expires_at
    }

    /// Reads the files now.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load). The earlier files then stay in use.
    pub fn reload(&self) -> Result<(), CertificateError> {
        let files = read(&self.dir, self.role)?;
        if files != self.current().files {
            let configs = Arc::new(Configs::new(&self.dir, self.role, files)?);
            *lock(&self.current) = configs;
            tracing::info!("now using the renewed certificates in {}", self.dir.display());
        }
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<Configs> {
        Arc::clone(&lock(&self.current))
    }
}

/// Reloads `certificates` until they are dropped, and logs each new problem once.
fn follow(certificates: &Weak<Certificates>) {
    let mut last_error = None;
    loop {
        std::thread::sleep(RELOAD_INTERVAL);
        let Some(certificates) = certificates.upgrade() else { return };
        let error = certificates.reload().err();
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("the earlier certificates stay in use, because {error}");
        }
        last_error = error;
    }
}

fn error(path: &Path, problem: String) -> CertificateError {
    CertificateError { path: path.to_owned(), problem }
}

fn paths(dir: &Path, role: Role) -> [PathBuf; 3] {
    let [certificate, key] = file_names(role);
    [dir.join(CA_FILE), dir.join(certificate), dir.join(key)]
}

fn read(dir: &Path, role: Role) -> Result<Files, CertificateError> {
    let [authorities, certificate, key] = paths(dir, role).map(|path| {
        let hint = format!("correct --certs, or see `{} --help`", role.create_command());
        fs::read(&path).map_err(|cause| error(&path, format!("cannot be read ({cause}): {hint}")))
    });
    Ok([authorities?, certificate?, key?])
}

fn parse_certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
    (!all.is_empty()).then_some(all)
}

fn parse_authorities(pem: &[u8]) -> Option<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    parse_certificates(pem)?.into_iter().try_for_each(|it| roots.add(it)).ok()?;
    Some(Arc::new(roots))
}

fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let expiry = |certificate: &CertificateDer<'_>| {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let seconds = u64::try_from(parsed.validity().not_after.timestamp()).ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
    };
    chain.iter().map(expiry).min().flatten()
}

/// Returns the highest role whose name `certificate` has.
pub(super) fn role_of(certificate: &CertificateDer<'_>) -> Option<Role> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Role::ALL.into_iter().rfind(|role| {
        ServerName::try_from(role.dns_name())
            .is_ok_and(|it| verify_server_name(&parsed, &it).is_ok())
    })
}

/// Checks the own certificate as the other side will, which could report less clearly. An error is
/// the problem, as a phrase.
fn check(
    chain: &[CertificateDer<'_>],
    role: Role,
    (of_clients, of_servers): (&dyn ClientCertVerifier, &dyn ServerCertVerifier),
) -> Result<(), String> {
    use rustls::{CertificateError as E, Error::InvalidCertificate};
    let describe = |cause| match cause {
        InvalidCertificate(E::ExpiredContext { .. }) => "has expired".to_owned(),
        InvalidCertificate(E::NotValidYetContext { .. }) => "is not valid yet".to_owned(),
        InvalidCertificate(E::UnknownIssuer | E::BadSignature) => {
            format!("is from another authority than {CA_FILE}")
        }
        cause => format!("is not valid ({cause})"),
    };
    let own = &chain[0];
    let others = &chain[1..];
    let now = UnixTime::now();
    of_clients.verify_client_cert(own, others, now).map_err(describe)?;
    if role_of(own) < Some(role) {
        return Err(format!("lacks the role `{role}` (the DNS name {})", role.dns_name()));
    }
    if role == Role::Node {
        let name = ServerName::try_from(role.dns_name()).map_err(|cause| cause.to_string())?;
        of_servers.verify_server_cert(own, others, &name, &[], now).map_err(describe)?;
    }
    Ok(())
}

/// Returns ring's algorithms without the key exchange P-384, which rustls would prefer. It takes
/// milliseconds, on the thread that also runs consensus, and any caller could ask for it.
fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but is quick to build")]
    let defaults = ring::default_provider();
    CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..defaults }
}

impl Configs {
    fn new(dir: &Path, role: Role, files: Files) -> Result<Self, CertificateError> {
        let [ca_path, path, key_path] = paths(dir, role);
        let replace = |path: &Path, problem: &str| {
            error(path, format!("{problem}: replace it with one from `{}`", role.create_command()))
        };
        let bad_ca = || error(&ca_path, "is not a list of PEM certificates: copy it again".into());
        let provider = Arc::new(provider());
        let roots = parse_authorities(&files[0]).ok_or_else(bad_ca)?;
        let of_clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let of_servers =
            WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build();
        let (of_clients, of_servers) = of_clients.ok().zip(of_servers.ok()).ok_or_else(bad_ca)?;

        let malformed = || replace(&path, "is not a PEM certificate");
        let chain = parse_certificates(&files[1]).ok_or_else(malformed)?;
        let expires_at = earliest_expiry(&chain).ok_or_else(malformed)?;
        check(&chain, role, (&*of_clients, &*of_servers)).map_err(|it| replace(&path, &it))?;
        let key = PrivateKeyDer::from_pem_slice(&files[2]).ok();
        let key = key.and_then(|key| CertifiedKey::from_der(chain, key, &provider).ok());
        let key = key.ok_or_else(|| replace(&key_path, "is not the certificate's PEM key"))?;
        let own = Arc::new(SingleCertAndKey::from(key));

        const HAS_VERSIONS: &str = "ring supports TLS 1.2 and 1.3";
        let client = ClientConfig::builder_with_provider(provider.clone());
        let client = client.with_protocol_versions(&[&TLS13]).expect(HAS_VERSIONS);
        let mut client =
            client.with_webpki_verifier(of_servers).with_client_cert_resolver(own.clone());
        let server = || ServerConfig::builder_with_provider(provider.clone());
        let anonymous = server().with_safe_default_protocol_versions().expect(HAS_VERSIONS);
        let anonymous_server = anonymous.with_no_client_auth().with_cert_resolver(own.clone());
        let server = server().with_protocol_versions(&[&TLS13]).expect(HAS_VERSIONS);
        let mut server = server.with_client_cert_verifier(of_clients).with_cert_resolver(own);
        // A resumed session would skip the check for expiry.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let [server, anonymous_server] = [server, anonymous_server].map(Arc::new);
        Ok(Self { client: Arc::new(client), server, anonymous_server, expires_at, files })
    }
}
