//! A program may pause tokio's clock in its own tests. On a busy machine, that clock falls behind the system's.
//!
//! In virtual time the two clocks are one, so this test pauses only tokio's.

use std::{assert_matches, time::Duration};

use net::{CallError, MemoryNetwork};
use tokio::time::Instant;

use crate::echo_service::{self, Connected, Request};

#[tokio::test(start_paused = true)]
async fn call_does_not_time_out_at_once_on_a_clock_that_lags() {
    let Connected { faults: _faults, server: _server, peers } =
        echo_service::connected(MemoryNetwork::new()).await;
    let sent_at = Instant::now();
    let timeout = Duration::from_millis(200);
    std::thread::sleep((sent_at + timeout).into_std().duration_since(std::time::Instant::now()));
    assert_matches!(echo_service::call(&peers, Request::Hang).await, Err(CallError::TimedOut));
    assert!(sent_at.elapsed() >= timeout / 10, "it has ended after {:?}", sent_at.elapsed());
}
