//! `synod backup --from`: reads the keys of a stopped node of `synod serve kvpaxos`.

use std::{path::Path, sync::Arc};

use kvpaxos::{Store, Table};
use paxos::core::Paxos;
use paxosrsm::{Codec, Restored, Sessions, Slot, StateMachine};
use protocol::{NodeId, record};
use wal::{ClusterId, OpenError, RealDisk, SnapshotStore, StreamId};

use crate::{
    commands::wal::inspect_error,
    data_dir,
    error::{CliError, Exit},
    settings,
};

/// The replicated state of a key/value store, including its client sessions.
type State = Restored<Sessions<Store>>;

/// Builds the table from a node's newest intact snapshot and the chosen commands that follow it.
pub(super) fn read_directory(dir: &Path) -> Result<(ClusterId, Table), CliError> {
    if data_dir::is_of_start(dir) || data_dir::replica_of_start(dir).is_some() {
        return Err(CliError::usage(
            "one directory has only a part of a sharded store: start its nodes, and omit --from",
        ));
    }
    let disk = Arc::new(RealDisk::read_only(dir));
    let missing = OpenError::Empty { dir: dir.display().to_string() };
    let identity = if dir.is_dir() { wal::DiskIdentity::peek(&*disk) } else { Err(missing) };
    let identity = identity.map_err(|error| inspect_error(dir, error))?;
    let log = wal::read_records(&*disk).inspect_err(|error| eprintln!("skipped the log: {error}"));
    // The cluster id only labels the file, so a corrupt cluster file does not prevent a rescue.
    let file = wal::ClusterFile::open(disk.clone(), identity.node, identity.disk).ok();
    let cluster = file.and_then(|file| file.id()).unwrap_or(ClusterId(0));
    let newest = SnapshotStore::new(disk).newest(StreamId(0), State::read)?;
    newest.skipped.iter().for_each(|error| eprintln!("skipped a snapshot: {error}"));
    let no_data = || {
        let message =
            format!("{} holds no data of `synod serve kvpaxos`: nothing was saved", dir.display());
        CliError::new(Exit::NotFound, message)
    };
    let mut state = match newest.snapshot {
        Some((_, state)) => state.ok_or_else(no_data)?,
        None => State::initial(Sessions::new(Store::default())),
    };
    // The log of a `synod serve kvpaxos` node has a single stream.
    if let Some(stream) = log.unwrap_or_default().pop()
        && settings::read_service(dir) == settings::KV_SERVICE
    {
        apply_chosen(&mut state, stream, identity.node)?;
    }
    if state.applied.0 == 0 {
        return Err(no_data());
    }
    Ok((cluster, state.machine.machine().table().clone()))
}

/// Applies the slots that `log` marks as chosen. A value that was only accepted may not be chosen.
fn apply_chosen(state: &mut State, log: wal::RecoveredStream, id: NodeId) -> Result<(), OpenError> {
    // This replica only decodes the log and never runs, so its voters and seed do not matter.
    let seed = 0;
    let (paxos, _) = record::replay((log.first_lsn, log.records), |records| {
        Paxos::recover(paxos::Config::new(id, vec![id]), seed, state.applied, records)
    })?;
    let Ok(paxos) = paxos.inspect_err(|error| eprintln!("skipped the log: {error}")) else {
        return Ok(());
    };
    while let Some(value) = paxos.learner().value(state.applied) {
        for command in value.commands().unwrap_or_default().iter().filter_map(Codec::decode) {
            state.machine.apply(command);
        }
        state.applied.0 += 1;
    }
    let omitted = paxos.acceptor().votes(state.applied..Slot::END).count();
    if omitted > 0 {
        eprintln!("omitted {omitted} later slots of the log, which may hold acknowledged writes");
    }
    Ok(())
}
