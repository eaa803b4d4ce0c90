//! `synod node recover`: lets one stopped node go on alone. `synod node export` prints its keys.
//! [`cluster::recovery`] does the work.

use std::{path::PathBuf, sync::Arc, time::Duration};

use clap::Args;
use cluster::{
    Projection, RecoveryError,
    recovery::{Assurances, ReplicaSummary, StoppedNode, read_cluster, read_keys},
    storage::{self, Storage},
};
use net::HostPort;
use serde_json::json;

use crate::{
    commands::{load::Condition, start::node_error},
    data_dir,
    endpoints::Endpoints,
    entries::format_entry,
    error::{CliError, Exit},
    flags::{ClientFlags, Format, parse_duration},
    loading::LoadGuard,
    memory, output, security,
};

/// The directory of a stopped node.
#[derive(Args, Clone, Debug)]
pub(crate) struct Directory {
    /// Use this directory of a stopped node.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    data: PathBuf,
}

/// The flags of `synod node recover`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RecoverFlags {
    #[command(flatten)]
    directory: Directory,
    /// Grant no lock for only this long, because no client has a longer lease plus lock delay [default:
    /// 2h, the longest possible].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    longest_lease: Option<Duration>,
    /// Take the machines at these addresses as gone for good, so that their names need not resolve.
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',')]
    gone: Vec<HostPort>,
    /// Skip listening at the node's address for others, because none has joined since it stopped.
    #[arg(long)]
    no_later_nodes: bool,
    /// Change the directory, and accept the loss. Otherwise show what it has, and exit with 4.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    flags: &RecoverFlags,
    client: &ClientFlags,
    format: Format,
) -> Result<(), CliError> {
    let explain = |error| flags.directory.explain(error);
    let node = flags.directory.load(StoppedNode::open)?;
    if let Some(given) = client.cluster().filter(|given| *given != node.cluster()) {
        return Err(CliError::usage(format!(
            "this data directory belongs to cluster {}, not to {given}: correct --data or --cluster",
            node.cluster()
        )));
    }

    let id = node.id().0;
    for ReplicaSummary { group, progress, membership } in node.replicas() {
        let object = json!({
            "node": id, "group": group.gid().0, "replica": group.to_string(),
            "chosen_slots": progress.chosen.0, "ballot": progress.ballot.to_string(),
            "slots": progress.applied.0, "membership": membership.number,
        });
        let text = format!("node {id} of {group} has {progress}, and {membership}");
        output::print_result(format, &object, &text, &text)?;
    }

    let addrs = client.addr.as_ref().map(Endpoints::addrs).unwrap_or_default();
    let node = node.with_assurances(Assurances {
        gone: flags.gone.iter().map(|addr| addr.0.clone()).collect(),
        longest_lease: flags.longest_lease,
        has_no_later_nodes: flags.no_later_nodes,
    });
    let recovery =
        node.prepare(&security::network(), &addrs, client.timeout).await.map_err(explain)?;
    for remark in recovery.remarks() {
        eprintln!("{remark}");
    }

    if !flags.yes {
        let message = "nothing was changed: choose the directory with the most chosen slots, then \
             the highest ballot, then the most slots in all, and add --yes; what the group \
             acknowledged after those slots is then lost for good";
        return Err(CliError::new(Exit::Refused, message));
    }

    recovery.save().map_err(explain)?;
    eprintln!(
        "node {id} is now the only node of its set: start it with its usual line; start the \
         set's other nodes with empty directories, or add new ones; if an old directory turns up, see \
         `synod node export --help`"
    );
    Ok(())
}

pub(super) fn export(directory: &Directory, format: Format) -> Result<(), CliError> {
    let (cluster, keys) =
        directory.load(|storage| Ok((read_cluster(Arc::clone(&storage))?, read_keys(storage)?)))?;
    for (key, entry) in &keys {
        let line = if format == Format::Json {
            Condition::Exported(cluster).line(key, entry)
        } else {
            format_entry(key, entry, Projection::Values, format)
        };
        output::print_data(&line)?;
    }
    // The operator deletes the directory next, so the output may become the only copy.
    crate::output_file::sync_stdout()
}

impl Directory {
    /// Calls `read`, which loads all data of the directory into memory.
    fn load<T>(
        &self,
        read: impl FnOnce(Arc<dyn Storage>) -> Result<T, RecoveryError>,
    ) -> Result<T, CliError> {
        let storage = self.storage()?;
        let _guard = LoadGuard::new(&self.data, memory::system_bytes())?;
        read(storage).map_err(|error| self.explain(error))
    }

    /// Fails unless `--data` is the directory of a node of `synod start`.
    fn storage(&self) -> Result<Arc<dyn Storage>, CliError> {
        let data = self.data.display();
        if data_dir::is_of_start(&self.data) {
            Ok(Arc::new(storage::Directory(self.data.clone())))
        } else if let Some((parent, _)) = data_dir::replica_of_start(&self.data) {
            let hint = format!("pass --data {}", parent.display());
            Err(CliError::usage(format!("a node's replicas are recovered together: {hint}")))
        } else if self.data.join(wal::directory::IDENTITY_FILE).exists()
            || self.data.join(storage::SERVICE_FILE).exists()
            || data_dir::is_of_groups(&self.data)
        {
            let hint = "only a node of `synod start` can be recovered";
            let message = format!("{data} belongs to `synod serve`: {hint}");
            Err(CliError::new(Exit::Environment, message))
        } else {
            let hint = "run this on a surviving node, with its --data";
            Err(CliError::new(Exit::Environment, format!("{data} holds no node: {hint}")))
        }
    }

    fn explain(&self, error: RecoveryError) -> CliError {
        let exit = match error {
            RecoveryError::Open(error) => return node_error(error, &self.data),
            RecoveryError::Spare(_) | RecoveryError::Removed(_) => Exit::NotFound,
            RecoveryError::MemberIsUp(_) | RecoveryError::Refused(_) => Exit::Refused,
            RecoveryError::Unreachable(_) => Exit::Environment,
            RecoveryError::Unfinished(_) => Exit::Storage,
        };
        CliError::new(exit, error)
    }
}

pub(super) const EXPORT_HELP: &str = "\
Examples:
  synod node export --data synod-data > keys.jsonl
  synod load keys.jsonl --format json > undecided.jsonl

Use this if a set was recovered from one node, and the directory of another turns up: it may hold
writes that the recovery has lost. The output is JSON, for the keys of the node's group, without the
transactions that were still prepared. `load` writes such a line only over an older version of its
key. It prints the lines whose keys the store lacks, because they may have been deleted since: load
those of them that you want.";

pub(super) const HELP: &str = "\
Examples:
  synod node recover --data synod-data         show what the directory has
  synod node recover --data synod-data --yes   go on with it alone

Use this only if a majority of a group is gone for good. Stop its other nodes, run the command
without --yes on each directory that is left, and choose the one with the most chosen slots. Among
equals choose the highest ballot, and then the most slots in all. WRITES THAT THE GROUP ACKNOWLEDGED
AFTER THOSE SLOTS ARE LOST. Recover only one directory, and move the others away: a majority of old
nodes that cannot reach the new group would serve again.

The command recovers all replicas of the node, and its usual line then starts it. Recover group 1
first, and keep the nodes of the other groups running. Keys are then served at once, and locks once
the leases from before the failure have run out.

If no directory of a group is left, see `synod shard leave --help`.";
