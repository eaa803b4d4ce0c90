//! Runs a server of the primary/backup store, and reports its role.

use std::{net::SocketAddr, time::Duration};

use net::{Addr, DEFAULT_PORT};
use paxosrsm::wal::storage::NodeStorage;
use pbservice::{Connections, Reply, Request, server::ReplicaHandle};
use protocol::NodeId;
use tokio::time::{Instant, sleep};
use viewservice::{MAX_SERVERS, Outage, RequestError};

use super::{flags::PbFlags, start::Role};
use crate::{error::CliError, flags::Format, parts::Parts, security, service::Service};

/// The interval at which a primary/backup server's role is polled for changes.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before warning that a server has not registered with the view service. After a crash,
/// its id is briefly still held by the dead process.
const REGISTRATION_GRACE: Duration = Duration::from_secs(1);

impl PbFlags {
    fn listen(&self) -> Addr {
        self.listen.or_port(DEFAULT_PORT)
    }

    /// Returns `--advertise`, with the port of `--listen` unless it has one.
    fn advertised(&self) -> Option<Addr> {
        Some(self.advertise.as_ref()?.or_port_of(&self.listen()))
    }

    /// Fails unless the peers can reach the address that the server advertises.
    fn check_advertised(&self) -> Result<(), CliError> {
        let advertised = self.advertised().unwrap_or_else(|| self.listen());
        if let Ok(addr) = advertised.as_str().parse::<SocketAddr>()
            && addr.ip().to_canonical().is_unspecified()
        {
            return Err(CliError::usage(format!(
                "peers cannot reach {advertised}: set --advertise"
            )));
        }
        if self.advertise.is_some() && advertised.as_str().ends_with(":0") {
            return Err(CliError::usage("--advertise has no port: give it or --listen one"));
        }
        if self.advertise.is_none() {
            let hint = "set --listen and --advertise";
            security::check_reachable(&self.listen(), &[&self.view.0], hint)?;
        }
        Ok(())
    }
}

pub(super) async fn run_pb(flags: &PbFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let id = NodeId(flags.id);
    let node = &flags.node;
    flags.check_advertised()?;

    if flags.durable == flags.in_memory {
        return Err(CliError::usage(
            "give just one: either --durable with --data, or --in-memory, which loses all writes if the \
             primary and the backup both stop",
        ));
    }

    let (durable, storage) = if flags.durable {
        let role = Role::single(id, Service::Pbservice);
        let (durable, storage) = node.open(role, &flags.listen(), parts).await?;
        (Some(durable), storage)
    } else if node.data.is_some() || node.bootstrap {
        return Err(CliError::usage("--data and --bootstrap need --durable"));
    } else {
        security::check_listen(&flags.listen())?;
        eprintln!("server {} keeps its data in memory only", id.0);
        let seed = u64::from(std::process::id()) << 16 | u64::from(id.0);
        (None, NodeStorage::in_memory(seed))
    };

    let advertise = flags.advertised().map_or(String::new(), |addr| addr.to_string());
    let options = pbservice::server::NodeOptions {
        network: security::network(),
        addr: flags.listen(),
        view_addr: flags.view.0.clone(),
        storage,
    };
    let server = pbservice::server::open(pbservice::Config::new(id, advertise), options).await?;

    let report = report_role_changes(flags, server.handle.clone());
    let run = async {
        match durable {
            Some(durable) => durable.run(server.with_handle(()), format).await,
            None => node.run_until_signal(id.0, server.with_handle(()), format).await,
        }
    };
    tokio::select! {
        result = run => result,
        never = report => match never {},
    }
}

/// Prints a line whenever a primary/backup server changes its role or view.
async fn report_role_changes(flags: &PbFlags, handle: ReplicaHandle) -> ! {
    let seed = 1;
    let connections = Connections::new(security::network(), flags.view.0.clone(), seed);
    let start = Instant::now();
    let mut last_text = String::new();

    loop {
        sleep(REPORT_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else {
            continue;
        };

        let text = match status.server.member {
            Some(_) => format!("is {:?} in {}", status.server.role, status.server.view),
            None if start.elapsed() < REGISTRATION_GRACE => continue,
            None => {
                let reason = unregistered_reason(NodeId(flags.id), &connections).await;
                format!("has not registered: {reason}")
            }
        };
        if text != last_text {
            eprintln!("server {} {text}", flags.id);
            last_text = text;
        }
    }
}

/// Returns the reason why the view service has not registered this server.
async fn unregistered_reason(id: NodeId, connections: &Connections) -> String {
    let servers = match connections.view_status().await {
        Ok(viewservice::Status { outage: Some(outage @ Outage::OutdatedLog { .. }), .. }) => {
            return outage.to_string();
        }
        Ok(status) => status.servers,
        Err(error) => return format!("cannot reach the view service ({error})"),
    };

    match servers.iter().find(|entry| entry.server.member.node == id) {
        Some(entry) => format!("another server with this id is alive at {}", entry.server.addr),
        None if servers.len() >= MAX_SERVERS => {
            format!("{}; stop an idle one", RequestError::TooManyServers)
        }
        None => "the view service has not replied yet".to_owned(),
    }
}
