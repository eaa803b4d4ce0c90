//! The certificate files of a process: reads them, checks them, and follows their renewal.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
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

use crate::Role;

/// The name of the file with the certificates of the trusted authorities.
pub const CA_FILE: &str = "ca.crt";

/// The interval at which the files are read again.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// How long before its end a certificate causes a warning: 30 days.
const EXPIRY_NOTICE: Duration = Duration::from_hours(30 * 24);
/// The interval at which the log repeats that warning.
const EXPIRY_LOG_INTERVAL: Duration = Duration::from_hours(24);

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
/// they have changed and are valid, new connections use them. Otherwise it logs why not. The thread
/// also logs the [`expiry_warning`](Self::expiry_warning) once a day.
pub struct Certificates {
    dir: PathBuf,
    role: Role,
    current: Mutex<Arc<Configs>>,
}

/// The contents of the three PEM files.
#[derive(PartialEq)]
struct Files {
    authorities: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// The checks of the other side's certificate against the trusted authorities.
struct Verifiers {
    of_clients: Arc<dyn ClientCertVerifier>,
    of_servers: Arc<WebPkiServerVerifier>,
}

/// What one version of the files amounts to.
pub(super) struct Configs {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) anonymous_server: Arc<ServerConfig>,
    /// The earliest end among the own certificate and its intermediate ones.
    chain_expires_at: SystemTime,
    /// The end of the authority that has signed them.
    authority_expires_at: SystemTime,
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
        let configs = Configs::new(dir, role, read(dir, role)?)?;
        let current = Mutex::new(Arc::new(configs));
        let certificates = Arc::new(Self { dir: dir.to_owned(), role, current });

        // The thread holds a weak reference, so that it ends once the certificates are dropped.
        let weak = Arc::downgrade(&certificates);
        std::thread::Builder::new()
            .name("certificates".to_owned())
            .spawn(move || follow(&weak))
            .map_err(|cause| error(dir, format!("cannot be watched ({cause}): try again")))?;
        Ok(certificates)
    }

    /// Returns the time at which the certificate in use expires, or before it an intermediate one or
    /// its authority.
    ///
    /// Nodes do not check the end of an authority, but the clients of [`accept_anonymous`](Self::accept_anonymous) do.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.current().expires_at()
    }

    /// Returns a warning with the next step, from 30 days before [`expires_at`](Self::expires_at) on.
    /// It continues a subject such as "node 1".
    #[must_use]
    pub fn expiry_warning(&self) -> Option<String> {
        let configs = self.current();
        let when = match configs.expires_at().duration_since(SystemTime::now()) {
            Ok(left) if left > EXPIRY_NOTICE => return None,
            Ok(left) => format!("expires in {}", describe_time(left)),
            Err(_) => "has expired".to_owned(),
        };

        let [certificate_name, _key] = file_names(self.role);
        let (name, hint) = if configs.authority_expires_at < configs.chain_expires_at {
            (CA_FILE, "change to a new authority".to_owned())
        } else {
            (certificate_name.as_str(), format!("replace it with one issued as `{}`", self.role))
        };
        Some(format!("uses {}, which {when}: {hint}", self.dir.join(name).display()))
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
            *self.current.lock() = configs;
            tracing::info!("now using the renewed certificates in {}", self.dir.display());
        }
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<Configs> {
        Arc::clone(&self.current.lock())
    }
}

/// The latest warning of an expiry in the log.
struct LoggedExpiry {
    expires_at: SystemTime,
    logged_at: Instant,
}

/// Reloads `certificates` until they are dropped. Logs each new problem once, and an expiry daily.
fn follow(certificates: &Weak<Certificates>) {
    let mut last_error = None;
    let mut last_expiry: Option<LoggedExpiry> = None;
    loop {
        std::thread::sleep(RELOAD_INTERVAL);
        let Some(certificates) = certificates.upgrade() else { return };
        let error = certificates.reload().err();
        if error != last_error
            && let Some(error) = &error
        {
            tracing::warn!("the earlier certificates stay in use, because {error}");
        }
        last_error = error;

        let expires_at = certificates.expires_at();
        let is_logged = last_expiry.as_ref().is_some_and(|last| {
            last.expires_at == expires_at && last.logged_at.elapsed() < EXPIRY_LOG_INTERVAL
        });
        if !is_logged && let Some(warning) = certificates.expiry_warning() {
            tracing::warn!("this process {warning}");
            last_expiry = Some(LoggedExpiry { expires_at, logged_at: Instant::now() });
        }
    }
}

/// Returns `time` in whole days, hours or minutes.
fn describe_time(time: Duration) -> String {
    let minutes = time.as_secs() / 60;
    let hours = minutes / 60;
    if hours >= 48 {
        format!("{} days", hours / 24)
    } else if hours >= 2 {
        format!("{hours} hours")
    } else {
        format!("{minutes} min")
    }
}

fn error(path: &Path, problem: String) -> CertificateError {
    CertificateError { path: path.to_owned(), problem }
}

fn read(dir: &Path, role: Role) -> Result<Files, CertificateError> {
    let read_file = |name: &str| {
        let path = dir.join(name);
        let hint =
            format!("correct the directory of the certificates, or add one issued as `{role}`");
        fs::read(&path).map_err(|cause| error(&path, format!("cannot be read ({cause}): {hint}")))
    };

    let [certificate_name, key_name] = file_names(role);
    Ok(Files {
        authorities: read_file(CA_FILE)?,
        certificate: read_file(&certificate_name)?,
        key: read_file(&key_name)?,
    })
}

/// Returns the certificates in `pem`, or `None` if there are none or one is malformed.
fn parse_certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok()?;
    (!all.is_empty()).then_some(all)
}

/// Returns the verifiers that trust `authorities`, or `None` if one is malformed.
fn verifiers_for(
    authorities: &[CertificateDer<'_>],
    provider: &Arc<CryptoProvider>,
) -> Option<Verifiers> {
    let mut roots = RootCertStore::empty();
    for certificate in authorities {
        roots.add(certificate.clone()).ok()?;
    }
    let roots = Arc::new(roots);

    let of_clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    let of_servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
    Some(Verifiers { of_clients: of_clients.build().ok()?, of_servers: of_servers.build().ok()? })
}

/// Returns the earliest time at which a certificate of `chain` expires, or `None` if any is
/// malformed.
fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let mut expiries = Vec::new();
    for certificate in chain {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let seconds = u64::try_from(parsed.validity().not_after.timestamp()).ok()?;
        expiries.push(SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?);
    }
    expiries.into_iter().min()
}

/// Returns the latest end among the `authorities` that have signed `chain`.
///
/// The others do not count. While an authority is changed, the old one may run out without harm.
fn authority_expiry(
    authorities: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
    role: Role,
    provider: &Arc<CryptoProvider>,
) -> Option<SystemTime> {
    let has_signed = |authority: &&[CertificateDer<'_>]| {
        let verifiers = verifiers_for(authority, provider);
        verifiers.is_some_and(|verifiers| check(chain, role, &verifiers).is_ok())
    };
    authorities.chunks(1).filter(has_signed).filter_map(earliest_expiry).max()
}

/// Returns the highest role whose name `certificate` has.
pub(super) fn role_of(certificate: &CertificateDer<'_>) -> Option<Role> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Role::ALL.into_iter().rfind(|role| {
        ServerName::try_from(role.dns_name())
            .is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
    })
}

/// Checks the own certificate as the other side will, which could report less clearly. An error is
/// the problem, as a phrase.
fn check(chain: &[CertificateDer<'_>], role: Role, verifiers: &Verifiers) -> Result<(), String> {
    let own = &chain[0];
    let others = &chain[1..];
    let now = UnixTime::now();

    verifiers.of_clients.verify_client_cert(own, others, now).map_err(describe)?;
    if role_of(own).is_none_or(|highest| highest < role) {
        return Err(format!("lacks the role `{role}` (the DNS name {})", role.dns_name()));
    }

    // A node also shows its certificate as a server.
    if role == Role::Node {
        let name = ServerName::try_from(role.dns_name()).map_err(|cause| cause.to_string())?;
        verifiers.of_servers.verify_server_cert(own, others, &name, &[], now).map_err(describe)?;
    }
    Ok(())
}

/// Returns why a certificate was refused, as a phrase that follows the name of its file.
fn describe(cause: rustls::Error) -> String {
    use rustls::{CertificateError as Invalid, Error::InvalidCertificate};
    match cause {
        InvalidCertificate(Invalid::ExpiredContext { .. }) => "has expired".to_owned(),
        InvalidCertificate(Invalid::NotValidYetContext { .. }) => "is not valid yet".to_owned(),
        InvalidCertificate(Invalid::UnknownIssuer | Invalid::BadSignature) => {
            format!("is from another authority than {CA_FILE}")
        }
        cause => format!("is not valid ({cause})"),
    }
}

/// Returns ring's algorithms without the key exchange P-384, which rustls would prefer. It takes
/// milliseconds, on the thread that also runs consensus, and any caller could ask for it.
fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "ring lacks post-quantum key exchange, but is quick to build")]
    let defaults = ring::default_provider();
    CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..defaults }
}

impl Configs {
    /// Parses and checks `files`, which were read from `dir`.
    fn new(dir: &Path, role: Role, files: Files) -> Result<Self, CertificateError> {
        let [certificate_name, key_name] = file_names(role);
        let must_replace = |name: &str, problem: &str| {
            let hint = format!("replace it with one issued as `{role}`");
            error(&dir.join(name), format!("{problem}: {hint}"))
        };

        let provider = Arc::new(provider());
        let not_a_list =
            || error(&dir.join(CA_FILE), "is not a list of PEM certificates: copy it again".into());
        let authorities = parse_certificates(&files.authorities).ok_or_else(not_a_list)?;
        let verifiers = verifiers_for(&authorities, &provider).ok_or_else(not_a_list)?;

        let malformed = || must_replace(&certificate_name, "is not a PEM certificate");
        let chain = parse_certificates(&files.certificate).ok_or_else(malformed)?;
        let chain_expires_at = earliest_expiry(&chain).ok_or_else(malformed)?;
        check(&chain, role, &verifiers)
            .map_err(|problem| must_replace(&certificate_name, &problem))?;
        let authority_expires_at =
            authority_expiry(&authorities, &chain, role, &provider).unwrap_or(chain_expires_at);

        let wrong_key = || must_replace(&key_name, "is not the certificate's PEM key");
        let key = PrivateKeyDer::from_pem_slice(&files.key).map_err(|_| wrong_key())?;
        let certified_key =
            CertifiedKey::from_der(chain, key, &provider).map_err(|_| wrong_key())?;
        let own = Arc::new(SingleCertAndKey::from(certified_key));

        Ok(Self {
            client: client_config(provider.clone(), verifiers.of_servers, own.clone()),
            server: server_config(provider.clone(), verifiers.of_clients, own.clone()),
            anonymous_server: anonymous_server_config(provider, own),
            chain_expires_at,
            authority_expires_at,
            files,
        })
    }

    fn expires_at(&self) -> SystemTime {
        self.chain_expires_at.min(self.authority_expires_at)
    }
}

/// Returns the settings of an outgoing connection, on which both sides show a certificate.
fn client_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<WebPkiServerVerifier>,
    own: Arc<SingleCertAndKey>,
) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .with_webpki_verifier(verifier)
        .with_client_cert_resolver(own);

    // A resumed session would skip the check for expiry.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Returns the settings of an incoming connection, on which both sides show a certificate.
fn server_config(
    provider: Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
    own: Arc<SingleCertAndKey>,
) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(own);

    // A resumed session would skip the check for expiry.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Returns the settings for [`Certificates::accept_anonymous`], which also allow TLS 1.2.
fn anonymous_server_config(
    provider: Arc<CryptoProvider>,
    own: Arc<SingleCertAndKey>,
) -> Arc<ServerConfig> {
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.2 and 1.3")
        .with_no_client_auth()
        .with_cert_resolver(own);
    Arc::new(config)
}
