//! Stopping on a signal, for servers and for commands that clean up. A server also says where it
//! listens.

use std::{io, time::Duration};

use rustix::process::Signal as Number;
use serde_json::json;
use tokio::{
    runtime::Builder,
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

use crate::{error::Exit, flags::Format, output};

/// The time that a client command has to clean up after a signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets a server survive the signals that other daemons take as a request to reload. A closed terminal
/// sends SIGHUP too, and systemd does not restart a service that has died of it.
///
/// A server needs no such request, because it notices new certificates and users by itself. Rust
/// programs ignore SIGPIPE anyway.
pub(crate) fn ignore_reload_requests() -> io::Result<()> {
    let kinds = [SignalKind::hangup(), SignalKind::user_defined1(), SignalKind::user_defined2()];
    for kind in kinds {
        // A handler stays installed after its stream is dropped.
        let _stream = signal(kind)?;
    }
    Ok(())
}

/// Takes over SIGTERM and SIGINT for a client command, and returns a future of the exit code.
///
/// The command may be blocked on a pipe that nothing reads, so another thread receives the signal.
/// It ends the process after [`CLEANUP_TIMEOUT`], or at a second signal.
pub(crate) fn interruption() -> io::Result<impl Future<Output = Exit>> {
    let mut signals = Signals::install(None)?;
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return };
        runtime.block_on(async {
            let exit = signals.next().await;
            let _ = sender.send(exit);
            let _ = tokio::time::timeout(CLEANUP_TIMEOUT, signals.next()).await;
            std::process::exit(exit as i32);
        });
    })?;
    Ok(async { receiver.await.unwrap_or(Exit::Environment) })
}

/// The signal handlers of a process.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// The node's id, if it is known before the node runs.
    node: Option<u16>,
}

impl Signals {
    /// Takes over SIGTERM and SIGINT. Also ignores SIGXFSZ from now on, so that a write beyond the
    /// file size limit returns an error instead of killing the process.
    pub(crate) fn install(node: Option<u16>) -> io::Result<Self> {
        // A handler stays installed after its stream is dropped.
        let _stream = signal(SignalKind::from_raw(Number::XFSZ.as_raw()))?;
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            node,
        })
    }

    /// Says that the node listens on `addr`, and so can be sent signals.
    pub(crate) fn announce(&self, addr: &str, format: Format) -> io::Result<()> {
        eprintln!("{} is listening on {addr}", self.name());
        let serving = json!({"event": "serving", "node": self.node, "addr": addr});
        // A closed or unread standard output does not stop a node.
        if format == Format::Json {
            std::thread::Builder::new().spawn(move || output::print_json(&serving))?;
        }
        Ok(())
    }

    /// Waits for SIGTERM or SIGINT. A second signal then exits immediately.
    pub(crate) async fn wait(mut self) {
        self.next().await;
        eprintln!("{} is stopping; signal again to exit at once", self.name());

        // Closing the log on a stalled disk blocks this thread, so another thread waits for the
        // second signal. Shutdown proceeds even if that thread cannot be spawned.
        let _ = std::thread::Builder::new().spawn(move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                std::process::exit(runtime.block_on(self.next()) as i32);
            }
        });
    }

    async fn next(&mut self) -> Exit {
        tokio::select! {
            _ = self.terminate.recv() => Exit::Terminated,
            _ = self.interrupt.recv() => Exit::Interrupted,
        }
    }

    fn name(&self) -> String {
        self.node.map_or("this node".to_owned(), |id| format!("node {id}"))
    }
}
