//! What `synod status -o json` says.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use protocol::NodeId;
use serde::Deserialize;

use crate::programs::{Programs, Release};

/// One report of `synod status`.
pub(crate) struct Status {
    /// The replicas that have answered.
    pub(crate) replicas: Vec<Replica>,
    pub(crate) verdict: Verdict,
}

/// The last line of a report.
#[derive(Deserialize)]
pub(crate) struct Verdict {
    pub(crate) state: String,
    pub(crate) summary: String,
    /// Only the new binary reports the two versions.
    pub(crate) cluster_version: Option<u32>,
    pub(crate) ready_version: Option<u32>,
}

/// One replica of one group.
pub(crate) struct Replica {
    pub(crate) node: NodeId,
    /// A name such as `group 2` or `locks`.
    pub(crate) group: String,
    pub(crate) is_leader: bool,
    /// The leader that the replica follows.
    pub(crate) leader: Option<NodeId>,
    /// The next index to apply.
    pub(crate) applied: u64,
    /// The first index that is still in the log.
    pub(crate) floor: u64,
}

#[derive(Deserialize)]
struct Row {
    node: u16,
    #[serde(default)]
    group: u32,
    service: Option<String>,
    replica: Option<ReplicaColumns>,
}

#[derive(Deserialize)]
struct ReplicaColumns {
    applied: u64,
    differences: BTreeMap<u16, u64>,
    consensus: ConsensusColumns,
}

#[derive(Deserialize)]
struct ConsensusColumns {
    role: String,
    leader: Option<u16>,
    floor: u64,
}

impl Status {
    /// Runs `synod status` of `release`. Fails if a replica reports that it differs from another.
    pub(crate) fn ask(programs: &Programs, release: Release, addrs: &str) -> Result<Self> {
        let output = programs.run(release, &["status", "--addr", addrs, "-o", "json"])?;
        let mut lines = output.stdout.lines();
        let last = lines.next_back().with_context(|| output.to_string())?;
        let verdict = serde_json::from_str(last).with_context(|| output.to_string())?;

        let mut replicas = Vec::new();
        for line in lines {
            let row: Row = serde_json::from_str(line).with_context(|| line.to_owned())?;
            let Some(ReplicaColumns { applied, differences, consensus }) = row.replica else {
                continue;
            };
            let group = row.service.unwrap_or(format!("group {}", row.group));
            if let Some((peer, index)) = differences.first_key_value() {
                bail!(
                    "in {group}, the responses or states of nodes {} and {peer} differ at index \
                     {index}: a command must do and answer the same in both releases",
                    row.node
                );
            }
            replicas.push(Replica {
                node: NodeId(row.node),
                group,
                is_leader: consensus.role == "leader",
                leader: consensus.leader.map(NodeId),
                applied,
                floor: consensus.floor,
            });
        }
        Ok(Self { replicas, verdict })
    }

    pub(crate) fn on_node(&self, node: NodeId) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(move |replica| replica.node == node)
    }

    pub(crate) fn of_group(&self, group: &str) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(move |replica| replica.group == group)
    }

    pub(crate) fn leader(&self, group: &str) -> Option<NodeId> {
        self.of_group(group).find(|replica| replica.is_leader).map(|replica| replica.node)
    }
}
