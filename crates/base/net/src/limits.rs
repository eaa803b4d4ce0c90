//! Size limits and timeouts.

use std::time::Duration;

/// The maximum frame size on a client connection, in bytes.
pub const MAX_CLIENT_FRAME: usize = 4 * 1024 * 1024;

/// The maximum frame size between nodes, in bytes.
pub const MAX_PEER_FRAME: usize = 8 * 1024 * 1024;

/// The maximum size of a handshake payload, in bytes.
pub const MAX_HELLO_FRAME: usize = 8 * 1024;

/// The maximum number of addresses in a handshake. They fit if none exceeds 255 bytes.
pub const MAX_INFO_ADDRS: usize = 30;

/// The maximum length of a service name, in bytes.
pub const MAX_SERVICE_NAME: usize = 64;

/// The number of buffered bytes at which a sender must flush. Larger writes gain no throughput.
pub const FLUSH_THRESHOLD: usize = 64 * 1024;

/// The size of a connection's read buffer while it holds no large frame, in bytes.
pub const READ_BUFFER_SIZE: usize = 32 * 1024;

/// The time that a server allows for the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a server allows between the first and last byte of a frame. A shorter time
/// would cut off requests on a slow link while their clients are still waiting.
pub const FRAME_TIMEOUT: Duration = MAX_ATTEMPT_TIMEOUT;

/// The longest timeout of an incoming request. Longer ones are clamped, because tarpc panics on
/// timers beyond about two years.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60);

/// The maximum number of client connections to a server. Connections from other nodes have a
/// separate limit of the same size.
pub const MAX_CONNECTIONS: usize = 1024;

/// The maximum number of unfinished handshakes at a server.
pub const MAX_HANDSHAKES: usize = 256;

/// The fewest file descriptors that a server leaves for its files and outgoing connections.
pub const MIN_RESERVED_FILES: usize = 32;

/// The time without a request after which a server closes a client's connection.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The size in bytes above which an incoming frame counts toward the [budget](crate::budget).
pub const LARGE_FRAME: usize = 64 * 1024;

/// The largest size of each pool of a [budget](crate::budget), in bytes. The frames of nodes have a pool
/// of their own, which always has this size.
pub const MAX_POOL_BYTES: usize = 64 * 1024 * 1024;

/// The number of unwritten replies at which a server stops reading their connection. It also reads at
/// most this many requests before it looks for replies again.
pub const MAX_UNWRITTEN_REPLIES: usize = 64;

/// The time after which a server closes a stalled connection, if others need its part of the
/// [budget](crate::budget). A caller stalls if it reads no replies, or sends no more of a large frame.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time added to a call's timeout for every [`LARGE_FRAME`] bytes of its request: 2 s per MiB.
pub const TIME_PER_LARGE_FRAME: Duration = Duration::from_millis(125);

/// The longest timeout of one attempt of a client.
pub const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(32);

/// The longest timeout of a client's operation: 30 years. Longer ones could overflow the clock.
pub const MAX_OPERATION_TIMEOUT: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// The maximum number of concurrent requests on a client connection.
pub const MAX_CLIENT_IN_FLIGHT: usize = 64;

/// The maximum number of concurrent requests on a connection between nodes.
pub const MAX_PEER_IN_FLIGHT: usize = 4096;

/// The maximum number of queued requests for one core.
pub const INBOX_CAPACITY: usize = 4096;

/// The maximum number of requests that a core handles before its records are submitted to the log.
pub const MAX_REQUEST_BATCH: usize = 1024;

/// How long a core that always has input runs before it lets the other tasks of its thread run.
pub const MAX_BUSY_TIME: Duration = Duration::from_millis(10);

pub use protocol::{DISK_HANG_TIMEOUT, DISK_STALL_TIMEOUT};

/// The time allowed for connecting to a peer, including the handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The further time that one connection attempt per peer gets after [`CONNECT_TIMEOUT`]. It covers
/// two dead name servers, each of which delays a lookup by 5 s.
pub const OVERDUE_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The time in which a node answers the first call of a new connection, if a round trip takes 300 ms. It
/// covers five round trips: the lookup of the name, TCP, TLS, the handshake and the call.
pub const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection waits for the name server, if that has answered for the same name before.
pub const LOOKUP_PATIENCE: Duration = Duration::from_millis(100);

/// The number of names whose addresses a process remembers. It forgets the one that was used longest ago.
pub const MAX_NAMES: usize = 1024;

/// The time after which a connection also tries the next address of a name, as in RFC 8305.
pub const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// The backoff after the first failed connection attempt. Each further failure doubles it.
pub const MIN_BACKOFF: Duration = Duration::from_millis(20);

/// The maximum backoff between connection attempts.
pub const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The longest time for which a node that shuts down waits for another one to take over.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of consecutive call timeouts that close a connection. A half-open TCP connection
/// never recovers by itself.
pub const MAX_CONSECUTIVE_TIMEOUTS: u32 = 3;

/// The timeout above which a call is assumed to transfer much data. Until such a call ends, the
/// timeouts of later calls do not close its connection.
pub const LONG_CALL_THRESHOLD: Duration = Duration::from_secs(2);

/// The initial backoff of the accept loop when file descriptors or memory are exhausted.
pub const MIN_ACCEPT_BACKOFF: Duration = Duration::from_millis(5);

/// The maximum backoff of the accept loop.
pub const MAX_ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// The limits of one connection to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The maximum frame size in either direction, in bytes.
    pub max_frame: usize,
    /// The maximum number of concurrent requests. The server rejects further requests instead of
    /// queueing them.
    pub max_in_flight: usize,
}

impl ConnectionLimits {
    /// The limits for client connections.
    pub const CLIENT: Self =
        Self { max_frame: MAX_CLIENT_FRAME, max_in_flight: MAX_CLIENT_IN_FLIGHT };

    /// The limits for connections between nodes.
    pub const PEER: Self = Self { max_frame: MAX_PEER_FRAME, max_in_flight: MAX_PEER_IN_FLIGHT };
}

/// The time that a new node waits for its cluster id before it refuses a connection.
pub const CLUSTER_ID_WAIT: Duration = Duration::from_millis(200);

/// The initial interval at which a starting node asks other nodes for their cluster id.
pub const MIN_STARTUP_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum interval at which a starting node asks other nodes for their cluster id.
pub const MAX_STARTUP_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which a new node logs what it is waiting for.
pub const WAITING_REPORT_DELAY: Duration = Duration::from_secs(1);
