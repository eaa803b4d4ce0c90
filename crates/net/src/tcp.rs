//! Sockets.

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use crate::{Addr, Connection, Listener, Network};

/// The network of the operating system. Every socket has Nagle's delay off: we batch by ourselves
/// and a held-back segment would cost a round trip.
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

/// Silence after which the system asks whether the other side is still there: one that lost its power says
/// nothing, and would keep its place for ever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

fn configure_socket(stream: TcpStream) -> io::Result<Connection> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    Ok(Box::new(stream))
}
