//! An encrypted connection, and the messages for a handshake that has failed.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use rustls::{AlertDescription as Alert, CertificateError as Invalid, Error, InvalidMessage};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::{ByteStream, Connection, Role};

/// A TLS connection, whose reads and writes wait for its handshake.
pub(super) enum SecuredStream {
    Handshaking(AbortOnDropHandle<io::Result<Self>>),
    Open(Box<TlsStream<Connection>>, Role),
    Failed,
}

impl SecuredStream {
    pub(super) fn open(stream: TlsStream<Connection>, role: Role) -> Self {
        Self::Open(Box::new(stream), role)
    }

    /// Runs `handshake` in a task, so that the caller's `connect` need not wait for this side's first
    /// read. Dropping the stream ends the task.
    pub(super) fn after(
        handshake: impl Future<Output = io::Result<Self>> + Send + 'static,
    ) -> Self {
        Self::Handshaking(AbortOnDropHandle::new(tokio::spawn(handshake)))
    }

    fn poll_open(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut TlsStream<Connection>>>> {
        if let Self::Handshaking(task) = self {
            let result = ready!(Pin::new(task).poll(cx));
            // A finished task must not be polled again, even if the next line returns an error.
            *self = Self::Failed;
            *self = result??;
        }
        Poll::Ready(match self {
            Self::Open(stream, _) => Ok(Pin::new(&mut **stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl ByteStream for SecuredStream {
    fn role(&self) -> Role {
        match self {
            Self::Open(_, role) => *role,
            // No byte can be read, so nothing is granted by this.
            Self::Handshaking(_) | Self::Failed => Role::Client,
        }
    }
}

impl AsyncRead for SecuredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = ready!(self.poll_open(cx))?;
        Poll::Ready(match ready!(stream.poll_read(cx, buf)) {
            // A dropped connection sends no `close_notify`. Frames reveal a truncation by their length.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            // In TLS 1.3, a client learns at its first read that its certificate was refused.
            result => result.map_err(explain),
        })
    }
}

impl AsyncWrite for SecuredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_shutdown(cx)
    }
}

/// Turns an error that a retry cannot mend into `PermissionDenied`, with its cause and the next step.
pub(super) fn explain(error: io::Error) -> io::Error {
    const RENEW: &str = "renew it, or correct the clock";
    const SAME_CA: &str = "use certificates of the same ca.crt on both sides";

    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) else { return error };
    let message = match cause {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the other side does not use TLS: use certificates on both sides, or on neither"
                .to_owned()
        }
        Error::NoCertificatesPresented => "it has no certificate: give it one".to_owned(),
        Error::InvalidCertificate(Invalid::UnknownIssuer | Invalid::BadSignature) => {
            format!("its certificate is from another authority: {SAME_CA}")
        }
        Error::InvalidCertificate(
            Invalid::ExpiredContext { .. } | Invalid::NotValidYetContext { .. },
        ) => format!("its certificate has expired or is not valid yet: {RENEW}"),
        Error::InvalidCertificate(cause) => {
            format!("its certificate does not fit ({cause}): give it one for its role")
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            format!("it does not know the authority of this side's certificate: {SAME_CA}")
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            format!("this side's certificate has expired or is not valid yet: {RENEW}")
        }
        Error::AlertReceived(Alert::BadCertificate | Alert::UnsupportedCertificate) => {
            "it refuses this side's certificate: its log says why".to_owned()
        }
        _ => return error,
    };
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}
