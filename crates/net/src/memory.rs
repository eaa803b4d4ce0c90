//! Pipes inside one process, found by name.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures_util::future::BoxFuture;
use tokio::{io::DuplexStream, sync::mpsc};

use crate::{Addr, Connection, Listener, Network};

/// The buffer size of an in-memory connection in each direction, in bytes.
const PIPE_CAPACITY: usize = 256 * 1024;

/// The number of unaccepted in-memory connections at which `connect` blocks.
const BACKLOG: usize = 128;

/// An in-process network. Clones share their listeners; separately created networks are isolated.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    table: Arc<Mutex<ListenerTable>>,
}

#[derive(Default)]
struct ListenerTable {
    listeners: BTreeMap<Addr, mpsc::Sender<DuplexStream>>,
    last_port: u64,
}

impl MemoryNetwork {
    /// Creates a network without listeners.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn table(&self) -> MutexGuard<'_, ListenerTable> {
        // A panic cannot leave the table inconsistent, so poisoning is ignored.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bind(&self, requested: &Addr) -> io::Result<MemoryListener> {
        let mut table = self.table();
        let addr = match requested.as_str().strip_suffix(":0") {
            Some(host) => {
                table.last_port += 1;
                Addr::from(format!("{host}:{}", table.last_port))
            }
            None => requested.clone(),
        };
        if table.listeners.contains_key(&addr) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{addr} is in use")));
        }
        let (sender, incoming) = mpsc::channel(BACKLOG);
        table.listeners.insert(addr.clone(), sender);
        Ok(MemoryListener { network: self.clone(), addr, incoming })
    }
}

impl Network for MemoryNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(
            async move { self.bind(addr).map(|listener| Box::new(listener) as Box<dyn Listener>) },
        )
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let refused = || {
                let reason = format!("no listener at {addr}");
                io::Error::new(io::ErrorKind::ConnectionRefused, reason)
            };
            let sender = self.table().listeners.get(addr).cloned().ok_or_else(refused)?;
            let (client, server) = tokio::io::duplex(PIPE_CAPACITY);
            sender.send(server).await.map_err(|_| refused())?;
            Ok(Box::new(client) as Connection)
        })
    }
}

struct MemoryListener {
    network: MemoryNetwork,
    addr: Addr,
    incoming: mpsc::Receiver<DuplexStream>,
}

impl Listener for MemoryListener {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            match self.incoming.recv().await {
                Some(stream) => Ok(Box::new(stream) as Connection),
                // Cannot happen: the table holds a sender while this listener exists.
                None => Err(io::ErrorKind::NotConnected.into()),
            }
        })
    }
}

impl Drop for MemoryListener {
    fn drop(&mut self) {
        self.network.table().listeners.remove(&self.addr);
    }
}
