//! Addresses as people write them in flags and settings.

use std::{collections::BTreeMap, str::FromStr};

use protocol::NodeId;

use crate::Addr;

/// The address of one node: `127.0.0.1:7100`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort(pub Addr);

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_host = |host: &str| !host.is_empty() && !host.contains(['=', '/', ',', ' ']);
        match text.rsplit_once(':') {
            Some((host, port)) if is_host(host) && port.parse::<u16>().is_ok() => {
                Ok(Self(Addr::from(text)))
            }
            _ => Err(format!("invalid address {text:?}: expected HOST:PORT")),
        }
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

impl std::fmt::Display for NodeAddrs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts: Vec<String> =
            self.0.iter().map(|(id, addr)| format!("{}={addr}", id.0)).collect();
        f.write_str(&parts.join(","))
    }
}
