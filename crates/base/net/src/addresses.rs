//! Addresses, and how people write them in flags and settings.

use std::{collections::BTreeMap, fmt, net::Ipv6Addr, str::FromStr};

use protocol::NodeId;

/// A listening address, such as `host:port`. Each [`Network`](crate::Network) defines its own syntax.
///
/// An address that ends in `:0` requests a free port, which [`Listener::addr`](crate::Listener::addr) then reports.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Addr(String);

impl Addr {
    /// Returns the address that requests any free loopback port.
    #[must_use]
    pub fn any() -> Self {
        Self("127.0.0.1:0".into())
    }

    /// Returns the address as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Addr {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for Addr {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Display for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The port of a node whose address names none.
pub const DEFAULT_PORT: u16 = 7001;

/// The address of one node: `127.0.0.1:7100`, or `db1` for the [`DEFAULT_PORT`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort(pub Addr);

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(text.parse::<OptionalPort>()?.or_port(DEFAULT_PORT)))
    }
}

/// An address whose default port depends on other settings: `db1:6380`, or `db1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionalPort {
    /// The name or the IP address, as it is written before `:PORT`.
    pub host: String,
    /// The port, if one was given.
    pub port: Option<u16>,
}

impl OptionalPort {
    /// Returns the address, with the port `default` unless it has one.
    #[must_use]
    pub fn or_port(&self, default: u16) -> Addr {
        format!("{}:{}", self.host, self.port.unwrap_or(default)).into()
    }

    /// Returns the address, with the port of `other` unless it has one.
    #[must_use]
    pub fn or_port_of(&self, other: &Addr) -> Addr {
        let port = other.as_str().parse().ok().and_then(|other: Self| other.port);
        self.or_port(port.unwrap_or(DEFAULT_PORT))
    }
}

impl FromStr for OptionalPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some((host, port)) = text.rsplit_once(':')
            && is_host(host)
            && let Ok(port) = port.parse()
        {
            // `fd00::a:1` may be an address alone, or `fd00::a` with the port 1.
            if host.contains(':') && !host.starts_with('[') {
                return Err(format!("invalid address {text:?}: put an IPv6 address in brackets"));
            }
            return Ok(Self { host: host.to_owned(), port: Some(port) });
        }

        // A number alone is meant as a port, but the system would take it for an IPv4 address.
        let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_host(text) || is_number {
            return Err(format!("invalid address {text:?}: expected HOST or HOST:PORT"));
        }
        let needs_brackets = text.contains(':') && !text.starts_with('[');
        let host = if needs_brackets { format!("[{text}]") } else { text.to_owned() };
        Ok(Self { host, port: None })
    }
}

/// Returns whether `text` can be a name, or an IP address with or without brackets.
fn is_host(text: &str) -> bool {
    if !text.contains(':') {
        return !text.is_empty() && !text.contains(['=', '/', ',', ' ']);
    }
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    // A link-local address ends with its interface, as in `fe80::1%2`.
    match bare.split_once('%') {
        Some((ip, interface)) => ip.parse::<Ipv6Addr>().is_ok() && !interface.contains(':'),
        None => bare.parse::<Ipv6Addr>().is_ok(),
    }
}

/// Nodes and their addresses: `1=127.0.0.1:7001,2=127.0.0.1:7002`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAddrs(pub BTreeMap<NodeId, Addr>);

/// The reason why a text is no list of [`NodeAddrs`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseAddrsError(String);

impl FromStr for NodeAddrs {
    type Err = ParseAddrsError;

    fn from_str(text: &str) -> Result<Self, ParseAddrsError> {
        Self::parse(text).map_err(ParseAddrsError)
    }
}

impl NodeAddrs {
    fn parse(text: &str) -> Result<Self, String> {
        let mut addresses = BTreeMap::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (id, addr) = part.split_once('=').ok_or_else(|| {
                format!("{part:?} is not ID=ADDRESS, for example 1=127.0.0.1:7001")
            })?;
            let id: u16 = id.trim().parse().map_err(|_| {
                format!("invalid node id {id:?}: expected a number from 0 to {}", u16::MAX)
            })?;
            let HostPort(addr) = addr.parse()?;
            if addresses.insert(NodeId(id), addr).is_some() {
                return Err(format!("node {id} is listed twice"));
            }
        }

        if addresses.is_empty() {
            return Err("the list of nodes is empty: expected ID=HOST:PORT,...".to_owned());
        }
        Ok(Self(addresses))
    }
}

impl fmt::Display for NodeAddrs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> =
            self.0.iter().map(|(id, addr)| format!("{}={addr}", id.0)).collect();
        f.write_str(&parts.join(","))
    }
}
