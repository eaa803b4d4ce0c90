//! Encryption and authentication for any [`Network`], with [roles](Role) by certificate.
//!
//! Both ends of a connection show a certificate of a common authority. A server's must have the name
//! of [`Role::Node`]. Its host names are not checked here, because all nodes are trusted alike; they
//! are for the programs behind [`Certificates::accept_anonymous`].

mod certificates;
mod stream;

use std::{io, sync::Arc};

use futures_util::future::BoxFuture;
use rustls::pki_types::ServerName;
use tokio::{io::AsyncReadExt, time::timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    Addr, Connection, Freshness, Listener, Network, Role, admission::WarningLimiter,
    limits::HANDSHAKE_TIMEOUT,
};
pub use certificates::{CA_FILE, CertificateError, Certificates, RELOAD_INTERVAL, file_names};
use stream::{SecuredStream, explain};

/// The most bytes that a server reads from a caller whose handshake has failed.
const MAX_DRAINED_BYTES: u64 = 16 * 1024;

/// A network that runs TLS 1.3 over another one.
pub struct Tls {
    network: Arc<dyn Network>,
    certificates: Arc<Certificates>,
}

impl Tls {
    /// Wraps `network`. Each new connection uses the newest valid files of `certificates`.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, certificates: Arc<Certificates>) -> Self {
        Self { network, certificates }
    }
}

impl Network for Tls {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.network.listen(addr).await?;
            let listener = TlsListener {
                listener,
                certificates: Arc::clone(&self.certificates),
                warnings: Arc::default(),
            };
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let stream = self.network.connect(addr).await?;
            let name = ServerName::try_from(Role::Node.dns_name()).map_err(io::Error::other)?;
            let connector = TlsConnector::from(Arc::clone(&self.certificates.current().client));
            let stream = connector.connect(name, stream).await.map_err(explain)?;
            Ok(Box::new(SecuredStream::open(stream.into(), Role::Node)) as Connection)
        })
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        self.network.resolve(name, freshness)
    }
}

impl Certificates {
    /// Runs the server's side of a handshake that asks the client for no certificate. The protocol
    /// above must authenticate the client.
    ///
    /// # Errors
    ///
    /// If the handshake fails, or takes longer than [`HANDSHAKE_TIMEOUT`].
    pub async fn accept_anonymous(&self, stream: Connection) -> io::Result<Connection> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current().anonymous_server));
        let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
        Ok(Box::new(SecuredStream::open(stream.into(), Role::Client)))
    }
}

struct TlsListener {
    listener: Box<dyn Listener>,
    certificates: Arc<Certificates>,
    warnings: Arc<WarningLimiter>,
}

impl Listener for TlsListener {
    fn addr(&self) -> Addr {
        self.listener.addr()
    }

    /// Returns a connection before its TLS handshake has ended. That handshake thus counts as part of
    /// the server's own, with the same limits on time and number.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let stream = self.listener.accept().await?;
            let acceptor = TlsAcceptor::from(Arc::clone(&self.certificates.current().server));
            let handshake = authenticate(acceptor, stream, Arc::clone(&self.warnings));
            Ok(Box::new(SecuredStream::after(handshake)) as Connection)
        })
    }
}

/// Runs the server's side of a TLS handshake, and reads the caller's role from its certificate.
async fn authenticate(
    acceptor: TlsAcceptor,
    stream: Connection,
    warnings: Arc<WarningLimiter>,
) -> io::Result<SecuredStream> {
    let (error, stream): (_, Connection) = match acceptor.accept(stream).into_fallible().await {
        Ok(stream) => {
            let (_, session) = stream.get_ref();
            let certificate = session.peer_certificates().and_then(|chain| chain.first());
            let Some(role) = certificate.and_then(certificates::role_of) else {
                return Err(warn(&warnings, io::Error::other("its certificate has no role")));
            };
            return Ok(SecuredStream::open(stream.into(), role));
        }
        // Health checks connect and close without a handshake, which deserves no warning.
        Err((error, _)) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
        Err((error, stream)) => (warn(&warnings, explain(error)), stream),
    };

    // Closing a socket with unread bytes resets it, and the caller might not learn the reason.
    tokio::io::copy(&mut stream.take(MAX_DRAINED_BYTES), &mut tokio::io::sink()).await?;
    Err(error)
}

/// Logs the refusal of a connection, unless another was logged just now. Returns `reason`.
fn warn(warnings: &WarningLimiter, reason: io::Error) -> io::Error {
    if let Some(count) = warnings.on_event() {
        tracing::warn!(count, %reason, "refused a connection");
    }
    reason
}
