//! Opens a connection to a name, which may have several addresses.
//!
//! The addresses are tried in order. An attempt that has not succeeded after [`NEXT_ADDRESS_DELAY`] goes
//! on beside the next one, and the first to finish its handshake wins. RFC 8305 does the same for TCP
//! alone. The handshake belongs to the attempt here, because the kernel still accepts connections for a
//! process that hangs.

use std::{io, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use protocol::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    Addr, Connection, Freshness, Network,
    handshake::{HandshakeError, Hello, NodeInfo, client_handshake},
    limits::{CONNECT_TIMEOUT, NEXT_ADDRESS_DELAY},
};

/// Connects to `addr` only to run the handshake.
///
/// # Errors
///
/// If there is no reply within `time_limit`, or as [`client_handshake`].
pub async fn fetch_info(
    network: &dyn Network,
    addr: &Addr,
    hello: &Hello,
    time_limit: Duration,
) -> Result<NodeInfo, HandshakeError> {
    let dialed = timeout(time_limit, dial(network, addr, hello, None)).await;
    let (_, info) = dialed.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    Ok(info)
}

/// Connects to `node` at `name` or, with `None`, to whichever node is there. The caller must apply a
/// timeout.
pub(crate) async fn dial(
    network: &dyn Network,
    name: &Addr,
    hello: &Hello,
    node: Option<NodeId>,
) -> Result<(Connection, NodeInfo), HandshakeError> {
    let mut untried = network.resolve(name, Freshness::PreferFresh).await?.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut error = HandshakeError::Io(io::ErrorKind::NotFound.into());
    let mut give_up_at = None;

    loop {
        if let Some(addr) = untried.next() {
            attempts.push(attempt(network, addr, hello, node));
        }

        let finished = if untried.len() > 0 {
            timeout(NEXT_ADDRESS_DELAY, attempts.next()).await.ok().flatten()
        } else if let Some(deadline) = give_up_at {
            let Ok(finished) = timeout_at(deadline, attempts.next()).await else {
                return Err(error);
            };
            finished
        } else {
            attempts.next().await
        };

        match finished {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(failure)) => {
                // A silent address must not hide for long why a node has turned the caller away.
                if !matches!(failure, HandshakeError::Io(_)) {
                    give_up_at.get_or_insert(Instant::now() + CONNECT_TIMEOUT);
                }
                if relevance(&failure) >= relevance(&error) {
                    error = failure;
                }
            }
            None => {}
        }
        if attempts.is_empty() && untried.len() == 0 {
            return Err(error);
        }
    }
}

/// Connects to one address, and runs the handshake.
async fn attempt(
    network: &dyn Network,
    addr: Addr,
    hello: &Hello,
    node: Option<NodeId>,
) -> Result<(Connection, NodeInfo), HandshakeError> {
    let mut stream = network.connect(&addr).await?;
    let info = client_handshake(&mut stream, hello).await?;
    match node {
        // Another node may have taken over the address.
        Some(expected) if expected != info.node => {
            Err(HandshakeError::WrongNode { expected, found: info.node })
        }
        _ => Ok((stream, info)),
    }
}

/// Ranks the errors of a name's addresses by how far the attempt has come. The highest is reported.
fn relevance(error: &HandshakeError) -> u8 {
    match error {
        HandshakeError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => 1,
        HandshakeError::Io(_) => 0,
        _ => 2,
    }
}
