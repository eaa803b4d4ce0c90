//! What clients reach: one service for every replicated machine, whatever it is.
//!
//! A machine adds nothing but its words and a doorkeeper, who refuses what makes no sense before
//! anything is logged.

mod connections;

mod errand;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use net::{Bounds, Counters, Mount, Server};
use protocol::NodeId;

use crate::{
    agreement::Refused,
    engine::Engine,
    message::{ReplicaStatus, Reply, Request},
    server::{Answered, Asked, Call, Door, Doors},
    storage::Wal,
};

pub use crate::message::{LogStatus, NodeStatus};
pub use connections::{Connections, FrontCall, FrontReply};
pub use errand::Errands;

/// A machine whose replicas have a service for clients.
pub trait Public: 'static {
    /// Under this name clients talk to it.
    const SERVICE: &'static str;
    /// The limits of one client connection.
    const BOUNDS: Bounds = Bounds::CLIENT;

    /// Whether a command makes sense and is within its limits. `node` is who asks, if it is a node.
    ///
    /// # Errors
    ///
    /// Why it is refused. Nothing is logged then.
    fn admit(node: Option<NodeId>, command: &Bytes) -> Result<(), Refused>;

    /// The same for a question.
    ///
    /// # Errors
    ///
    /// Why it is refused.
    fn admit_query(node: Option<NodeId>, query: &Bytes) -> Result<(), Refused>;
}

/// Serves the clients of a node's replicas.
pub fn mount<E: Engine, P: Public>(
    server: Server,
    doors: &Doors<E>,
    log: Option<Arc<Wal>>,
) -> Server {
    let counters = server.counters();
    let look = Look { log, counters, refused: AtomicU64::new(0) };
    let here = Arc::new((doors.clone(), look));
    let mount = Mount::calls(P::BOUNDS, move |node, (group, request): Call<E>| {
        let here = Arc::clone(&here);
        async move { Ok(here.1.answer::<E, P>(node, here.0.get(&group), request).await) }
    });
    server.mount(P::SERVICE, mount)
}

/// What a status looks at besides the replica.
struct Look {
    log: Option<Arc<Wal>>,
    counters: Arc<Counters>,
    refused: AtomicU64,
}

impl Look {
    /// What a client is told. It speaks of no agreement, so that it need not know which one it is;
    /// the bytes are the same.
    async fn answer<E: Engine, P: Public>(
        &self,
        node: Option<NodeId>,
        door: Option<&Door<E>>,
        request: Request<Asked<E>>,
    ) -> Reply<Answered<E>> {
        let admitted = match &request {
            Request::Ask(ask) if ask.changes => P::admit(node, &ask.bytes),
            Request::Ask(ask) => P::admit_query(node, &ask.bytes),
            Request::Engine(_) => Err(Refused::Malformed),
            _ => Ok(()),
        };
        if let Err(refused) = admitted {
            self.refused.fetch_add(1, Relaxed);
            return Reply::Refused(refused);
        }
        let Some(door) = door else { return Reply::Refused(Refused::NotLeading(None)) };
        let changes = matches!(&request, Request::Ask(ask) if ask.changes);
        match door.request(None, request).await {
            Ok(Reply::Status(status)) => Reply::Status(Box::new(self.status(status.replica))),
            Ok(reply) => reply,
            Err(_) if changes => Reply::Refused(Refused::Unknown),
            Err(_) => Reply::Refused(Refused::NotLeading(None)),
        }
    }

    fn status(&self, replica: ReplicaStatus) -> NodeStatus {
        let log = self.log.as_deref().map(Wal::stats);
        let taken = self.counters.accepted.load(Relaxed);
        let refused = self.refused.load(Relaxed);
        NodeStatus { replica, log, connections: (taken, refused) }
    }
}
