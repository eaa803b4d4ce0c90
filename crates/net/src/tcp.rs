//! Sockets.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use crate::{Addr, Connection, Listener, Network};

/// TCP sockets. Nagle's algorithm is disabled: messages are already batched, and a delayed segment
/// would cost a round trip.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpNetwork;

impl Network for TcpNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(addr.as_str()).await?;
            let addr = Addr::from(listener.local_addr()?.to_string());
            Ok(Box::new(TcpAcceptor { listener, addr }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move { configure_socket(TcpStream::connect(addr.as_str()).await?) })
    }
}

struct TcpAcceptor {
    listener: TcpListener,
    addr: Addr,
}

impl Listener for TcpAcceptor {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move { configure_socket(self.listener.accept().await?.0) })
    }
}

/// The idle time before TCP keepalive probes start. Without them, a peer that lost power would
/// occupy a connection slot forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

fn configure_socket(stream: TcpStream) -> io::Result<Connection> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    Ok(Box::new(stream))
}
