//! Looks up the addresses of a name, and remembers them for a time in which the name server fails.
//!
//! Each new connection asks the name server, and new addresses always win. If the name server fails, is
//! slow or knows no such name, the connection uses the previous addresses. *No such name* is no evidence:
//! with a source after `dns` in `nsswitch.conf`, that is how the system reports a failed name server.
//! An outdated address does no harm, because the handshake still checks the certificate, the cluster and
//! the node.

use std::{collections::BTreeMap, io, net::SocketAddr};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use crate::{
    Addr,
    limits::{LOOKUP_PATIENCE, MAX_NAMES},
};

/// Whether [`Network::resolve`](crate::Network::resolve) may return an earlier answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The previous answer will do if the lookup fails, or takes longer than [`LOOKUP_PATIENCE`].
    PreferFresh,
    /// The name server must answer. This is for a decision that rests on who is *not* at an address.
    RequireFresh,
}

/// The reason why a name has led to no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The system has found no address. The name server may have failed.
    #[error("unknown host")]
    UnknownHost,
    /// The name server has given no answer, for this reason. The name may well exist.
    #[error("the name server has failed: {0}")]
    NoAnswer(String),
}

impl From<LookupError> for io::Error {
    fn from(error: LookupError) -> Self {
        match error {
            LookupError::UnknownHost => Self::new(io::ErrorKind::NotFound, error),
            LookupError::NoAnswer(_) => Self::other(error),
        }
    }
}

/// The addresses of a name, in the order in which to try them. The list is never empty.
pub(crate) type Answer = Result<Vec<Addr>, LookupError>;

/// The latest answer for each of at most [`MAX_NAMES`] names.
pub(crate) struct NameCache {
    names: Mutex<BTreeMap<Addr, Name>>,
}

struct Name {
    /// The addresses of the latest lookup that has found any.
    addrs: Option<Vec<Addr>>,
    /// All callers share one lookup, so a name server that hangs costs one thread for each name.
    lookup: Option<Lookup>,
    used_at: Instant,
}

#[derive(Clone)]
struct Lookup {
    answer: Shared<BoxFuture<'static, Answer>>,
    started_at: Instant,
}

impl NameCache {
    pub(crate) const fn new() -> Self {
        Self { names: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the addresses of `name`. Calls `start_lookup`, unless a lookup of that name is running.
    pub(crate) async fn resolve(
        &self,
        name: &Addr,
        freshness: Freshness,
        start_lookup: impl FnOnce() -> BoxFuture<'static, Answer>,
    ) -> Answer {
        if name.as_str().parse::<SocketAddr>().is_ok() {
            return Ok(vec![name.clone()]);
        }

        let (lookup, previous) = self.update(name, |entry| {
            let start = || Lookup { answer: start_lookup().shared(), started_at: Instant::now() };
            (entry.lookup.get_or_insert_with(start).clone(), entry.addrs.clone())
        });

        let answer = match previous {
            Some(previous) if freshness == Freshness::PreferFresh => {
                // The lookup goes on after this time, and the next caller gets its answer.
                match timeout_at(lookup.started_at + LOOKUP_PATIENCE, lookup.answer).await {
                    Ok(Ok(addrs)) => Ok(addrs),
                    Ok(Err(_)) | Err(_) => Ok(previous),
                }
            }
            _ => lookup.answer.await,
        };
        self.update(name, |_| ());
        answer
    }

    /// Calls `change` with the entry of `name`, which then has the answer of any finished lookup.
    fn update<T>(&self, name: &Addr, change: impl FnOnce(&mut Name) -> T) -> T {
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES
            && !names.contains_key(name)
            && let Some((oldest, _)) = names.iter().min_by_key(|(_, entry)| entry.used_at)
        {
            let oldest = oldest.clone();
            names.remove(&oldest);
        }

        let used_at = Instant::now();
        let entry =
            names.entry(name.clone()).or_insert(Name { addrs: None, lookup: None, used_at });
        entry.used_at = used_at;
        entry.take_answer();
        change(entry)
    }
}

impl Name {
    /// Notes the answer of the lookup, if that has ended.
    fn take_answer(&mut self) {
        let Some(lookup) = &self.lookup else { return };
        let Some(answer) = lookup.answer.clone().now_or_never() else { return };

        self.lookup = None;
        if let Ok(addrs) = answer {
            self.addrs = Some(addrs);
        }
    }
}

/// Starts to ask the system's resolver for the addresses of `name`, which is `HOST:PORT`.
///
/// The lookup cannot be cancelled, so it gets a thread of its own. On one of tokio's blocking threads, it
/// would keep the runtime from shutting down until the resolver gives up.
pub(crate) fn start_system_lookup(name: &Addr) -> BoxFuture<'static, Answer> {
    let (sender, receiver) = oneshot::channel();
    let name = name.clone();
    let thread = std::thread::Builder::new().name("name-lookup".to_owned());
    let started = thread.spawn(move || sender.send(ask_system(&name)));

    Box::pin(async move {
        started.map_err(|error| LookupError::NoAnswer(error.to_string()))?;
        receiver.await.map_err(|error| LookupError::NoAnswer(error.to_string()))?
    })
}

/// Asks the system's resolver. Unlike the standard library, this tells the two kinds of failure apart.
fn ask_system(name: &Addr) -> Answer {
    let (host, port) = name.as_str().rsplit_once(':').ok_or(LookupError::UnknownHost)?;
    let port: u16 = port.parse().map_err(|_| LookupError::UnknownHost)?;

    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let entries = dns_lookup::getaddrinfo(Some(host), None, Some(hints));
    let entries = entries.map_err(|error| match error.kind() {
        LookupErrorKind::NoName | LookupErrorKind::NoData => LookupError::UnknownHost,
        _ => LookupError::NoAnswer(error.to_string()),
    })?;

    let mut addrs = Vec::new();
    for mut entry in entries.flatten() {
        entry.sockaddr.set_port(port);
        let addr = Addr::from(entry.sockaddr.to_string());
        // A hosts file may list an address twice.
        if !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }
    if addrs.is_empty() { Err(LookupError::UnknownHost) } else { Ok(addrs) }
}
