//! The [`Network`] trait, which provides byte streams, and its TCP and in-memory implementations.

use std::{fmt, io};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// A listening address, such as `host:port`. Each [`Network`] defines its own syntax.
///
/// An address that ends in `:0` requests a free port, which [`Listener::addr`] then reports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Addr(String);

impl Addr {
    /// Returns the address that requests any free loopback port.
    #[must_use]
    pub fn any() -> Self {
        Self("127.0.0.1:0".into())
    }

    /// Returns the address as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Addr {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for Addr {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Display for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An ordered, bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for T {}

/// A byte stream of any network. Dynamic dispatch is negligible next to the underlying system call
/// or copy.
pub type Connection = Box<dyn ByteStream>;

/// A source of incoming connections. Once it is dropped, connection attempts are refused.
pub trait Listener: Send {
    /// Returns the bound address, with the actual port.
    fn addr(&self) -> Addr;

    /// Waits for the next connection. Cancel safe: dropping the future loses no connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>>;
}

/// A provider of connections, over TCP or in memory.
pub trait Network: Send + Sync + 'static {
    /// Starts listening on `addr`.
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Connects to `addr`. Fails with `ConnectionRefused` if there is no listener.
    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>>;
}
