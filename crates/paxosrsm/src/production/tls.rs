//! TCP with TLS.

use std::{path::Path, sync::Arc};

use net::{
    Network, Role, TcpNetwork, Tls,
    tls::{CertificateError, Certificates},
};

/// Returns TCP with mutual TLS, for [`Builder::network`](crate::Builder::network) and
/// [`Client::with_network`](crate::Client::with_network). Needs the feature `tls`.
///
/// `dir` holds the PEM files `ca.crt`, `ROLE.crt` and `ROLE.key`, which are read again when they change.
/// A server has the role `node`, a client that changes the members `admin`, and any other
/// `client`. A certificate has its role as a DNS name:
///
/// ```sh
/// new="openssl req -x509 -newkey rsa:2048 -nodes -days 365"
/// $new -subj /CN=ca -keyout ca.key -out ca.crt
/// for role in node admin client; do
///     $new -subj /CN=$role -keyout $role.key -out $role.crt -CA ca.crt -CAkey ca.key \
///         -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:$role.synod.internal
/// done
/// ```
///
/// ```no_run
/// use paxosrsm::{NodeId, Server, net::Role};
///
/// let network = paxosrsm::tls("certs", Role::Node)?;
/// let builder = Server::builder(NodeId(1), "1=10.0.0.1:7001".parse()?).network(network);
/// # anyhow::Ok(())
/// ```
///
/// # Errors
///
/// If a file is missing, or the certificate has expired or does not fit the role, key or authority.
pub fn tls(dir: impl AsRef<Path>, role: Role) -> Result<Arc<dyn Network>, CertificateError> {
    let certificates = Certificates::load(dir.as_ref(), role)?;
    Ok(Arc::new(Tls::new(Arc::new(TcpNetwork), certificates)))
}
