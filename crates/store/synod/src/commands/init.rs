//! `synod init`: founds a cluster on the empty nodes that wait for it.

use cluster::InitError;
use net::Addr;
use protocol::ClusterId;
use serde_json::json;

use crate::{
    error::{CliError, Exit},
    flags::{ClientFlags, Format},
    output, security,
};

pub(crate) async fn run(flags: &ClientFlags, format: Format) -> Result<(), CliError> {
    if let Some(cluster) = flags.cluster() {
        return Err(CliError::usage(format!(
            "nothing was founded: --cluster or SYNOD_CLUSTER names the existing cluster {cluster}: \
             for a new one, omit it"
        )));
    }

    let addrs = flags.endpoints().addrs();
    let founded = cluster::init::run(&security::network(), &addrs, flags.timeout).await;
    let cluster = founded.map_err(|error| {
        let exit = match error {
            InitError::Unreachable(_) => Exit::Environment,
            InitError::OutcomeUnknown => Exit::Unknown,
            _ => Exit::Refused,
        };
        CliError::new(exit, error)
    })?;

    // The next line of a script is likely to use the store.
    if let Err(error) = wait_until_serving(flags, &addrs, cluster).await {
        eprintln!("warning: the cluster does not serve yet ({error}): see `synod status`");
    }

    let id = cluster.to_string();
    output::print_result(format, &json!({"cluster": id}), &id, &format!("founded cluster {id}"))
}

async fn wait_until_serving(
    flags: &ClientFlags,
    addrs: &[Addr],
    cluster: ClusterId,
) -> Result<(), cluster::Error> {
    let addrs = addrs.iter().map(Addr::as_str).collect::<Vec<_>>().join(",");
    let client = cluster::Client::connect_to(security::network(), &addrs, Some(cluster)).await?;
    client.reaches_a_group(flags.timeout).await
}

pub(crate) const HELP: &str = "\
Example:
  synod init --addr db1:7001 --certs certs

Run it once, by hand, after all nodes of --join were started for the first time. Restarts, updates
and later nodes need no `init`. Nodes that lack their volumes are empty too, so a script that ran it
at each start could found a second, empty store.

It waits up to --timeout for all nodes of --join, and as long again until the store serves. It exits
with 4, and founds nothing, if one of these nodes does not answer, belongs to a cluster, has --cluster,
or is called by a node of a cluster.";
