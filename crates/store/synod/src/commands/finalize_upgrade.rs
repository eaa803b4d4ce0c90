//! `synod finalize-upgrade`: turns the formats of this release on in a cluster.

use cluster::ClusterVersion;
use serde_json::json;

use crate::{
    commands::node,
    error::CliError,
    flags::{ClientFlags, Format},
    output,
};

pub(crate) async fn run(flags: &ClientFlags, format: Format) -> Result<(), CliError> {
    let for_serve = "restart each node with --cluster-version instead";
    let mut admin = node::connect_or(flags, for_serve).await?;
    admin.finalize_upgrade().await?;

    let version = admin.registry().cluster_version().max(ClusterVersion::NEWEST);
    match format {
        Format::Json => output::print_json(&json!({"cluster_version": version})),
        _ => output::print_line(format!("{version} is on")),
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod finalize-upgrade --addr db1:7001

Run it once every node has been restarted with this release, and you will not go back to the older
one. Until then the cluster keeps the older formats, and refuses the features that need new ones.
Afterwards an older binary refuses the data directories, and cannot join. Older clients go on
working. `synod status` says when all nodes are ready.

Exits with 4 if a node has not run this release, also a spare or a node that is down. Repeating the
command does no harm.";
