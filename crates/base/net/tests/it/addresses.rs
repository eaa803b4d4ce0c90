//! Addresses as people write them.

use net::{HostPort, NodeAddrs};

#[test]
fn missing_port_has_its_default() {
    for (text, expected) in [
        ("db1", "db1:7001"),
        ("db1:7002", "db1:7002"),
        ("10.0.0.1", "10.0.0.1:7001"),
        ("::1", "[::1]:7001"),
        ("[::]", "[::]:7001"),
        ("[::1]:7002", "[::1]:7002"),
        ("[fe80::1%2]:7002", "[fe80::1%2]:7002"),
    ] {
        assert_eq!(text.parse(), Ok(HostPort(expected.into())));
    }
    let nodes: NodeAddrs = "1=db1,2=db2:7002".parse().unwrap();
    assert_eq!(nodes.to_string(), "1=db1:7001,2=db2:7002");
}

#[test]
fn missing_host_or_invalid_port_is_refused() {
    for text in
        ["", "7001", ":7001", "db1:", "db1:70000", "db1:1:2", "[::1]:", "fd00::a:1", "http://db1"]
    {
        assert!(text.parse::<HostPort>().is_err(), "{text}");
    }
}
