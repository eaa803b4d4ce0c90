//! Integration tests of servers, clients and drivers, including malformed input and network faults.

#![allow(unreachable_pub, reason = "modules of one test binary; nothing is reachable from outside")]

mod addresses;
mod admission;
mod broken_networks;
mod budget;
mod cluster;
mod codec;
mod driver;
mod echo_service;
mod golden;
mod handshake;
mod keepalive;
mod lagging_clock;
mod malformed_input;
mod names;
mod networks;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod reconnect;
mod shutdown;
mod test_node;
mod tls;

#[test]
fn quickstart_runs() {
    quickstart::main().unwrap();
}
