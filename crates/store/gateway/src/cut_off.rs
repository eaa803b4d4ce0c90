//! Notices that a gateway reaches no group at all, so that its clients can be sent to other nodes.
//!
//! A load balancer sends only new connections elsewhere, and most libraries keep a connection whatever
//! errors it returns. So the gateway must close the connections that it cannot serve.

use std::{pin::pin, time::Duration};

use cluster::{Client, Error};
use net::ClientError::Unavailable;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The time without any group after which a gateway is cut off. Elections and restarts take less.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(30);
/// The pause between two checks. The gateway asks by itself, because its clients may all be idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time limit of a check, which is that of a client's request.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a gateway has reached no group for [`CUT_OFF_AFTER`].
#[derive(Default)]
pub(crate) struct CutOff(Mutex<CancellationToken>);

impl CutOff {
    /// Returns a token that is cancelled if the gateway is cut off now, or as soon as it is.
    pub(crate) fn token(&self) -> CancellationToken {
        self.0.lock().clone()
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.lock().is_cancelled()
    }

    /// Keeps checking whether a group answers. `client` returns the gateway's client, once that is
    /// connected. Never returns.
    pub(crate) async fn follow<'a>(&self, client: impl Fn() -> Option<&'a Client>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let mut reached = pin!(wait_for_a_group(&client));
            if timeout(CUT_OFF_AFTER, &mut reached).await.is_ok() {
                continue;
            }

            tracing::warn!(
                "no group has answered for {CUT_OFF_AFTER:?}, so Redis connections are closed \
                 until one does: see `synod status`"
            );
            self.token().cancel();

            reached.await;
            tracing::warn!("a group answers again, so Redis connections are served again");
            *self.0.lock() = CancellationToken::new();
        }
    }
}

/// Returns once any group has answered, even with a refusal.
async fn wait_for_a_group<'a>(client: impl Fn() -> Option<&'a Client>) {
    loop {
        if let Some(client) = client()
            && let Ok(()) | Err(Error::Store(Unavailable(_))) =
                client.reaches_a_group(CHECK_TIMEOUT).await
        {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}
