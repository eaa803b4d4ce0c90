//! The status of a store as JSON Lines, for `/v1/status` and `synod status -o json`.

use cluster::health::{HealthLevel, IdleNode, NoReply, Report, ShardView};
use net::Addr;
use protocol::NodeId;
use serde::Serialize;
use serde_json::{Value, json};

/// Returns a line for each replica and each idle node, and then one for the verdict.
#[must_use]
pub fn report(report: &Report) -> String {
    let mut rows = Vec::new();
    for (id, group) in &report.groups {
        for (node, status) in &group.nodes {
            let health = group.member_health(*node);
            let mut row = reply(*node, group.addrs.get(node).map_or("-", Addr::as_str), status);
            row["group"] = json!(group.gid.0);
            row["learner"] = json!(group.is_learner(*node));
            row["state"] = json!(health.state.name());
            row["behind"] = json!(health.behind);
            row["last_contact_ms"] = json!(health.last_contact.map(|time| time.as_millis() as u64));
            if let Some(id) = id
                && !group.gid.is_some()
            {
                row["service"] = json!(id.label());
            }
            rows.push(row);
        }
    }

    for IdleNode { node, address, role, state } in &report.idle {
        rows.push(json!({
            "node": node.0,
            "address": address,
            "up": state.is_up(),
            "state": state.name(),
            "role": role,
        }));
    }

    let mut details = json!({});
    if let Some(ShardView { owners, moving, keys }) = &report.shards {
        details["shards"] = json!({"owners": owners, "moving_from": moving, "keys": keys});
    }
    if let Some(down) = &report.down {
        details["down"] = json!(down);
        details["not_reached"] = json!(report.not_reached);
    }
    if let Some(cluster) = report.cluster {
        details["cluster"] = json!(cluster.to_string());
    }
    if let Some(tolerance) = &report.tolerance {
        details["tolerance"] = json!(tolerance);
    }
    if let Some(versions) = report.versions {
        details["cluster_version"] = json!(versions.cluster);
        details["ready_version"] = json!(versions.ready);
    }
    if let Some(left) = report.lock_grace_period {
        details["lock_grace_seconds"] = json!(left.as_secs());
    }
    lines(rows, details, report)
}

/// Returns the object for the status of the node at `addr`, or for the reason why there is none.
pub fn reply(node: NodeId, addr: &str, status: &Result<impl Serialize, NoReply>) -> Value {
    let mut row = match status {
        Ok(status) => json!(status),
        Err(error) => json!({"error": error.cause}),
    };
    row["node"] = json!(node.0);
    row["address"] = json!(addr);
    row["up"] = json!(status.is_ok());
    row
}

/// Returns `rows`, and then the object `details` with the verdict of `report`.
#[must_use]
pub fn lines(rows: Vec<Value>, mut details: Value, report: &Report) -> String {
    details["healthy"] = json!(report.health.level == HealthLevel::Healthy);
    details["state"] = json!(report.health.level.name());
    details["summary"] = json!(report.summary());
    rows.into_iter().chain([details]).map(|object| format!("{object}\n")).collect()
}
