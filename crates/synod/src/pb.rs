//! `synod pb`: runs a server of a primary/backup store and reports changes of its role.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use net::TcpNetwork;
use pbservice::{Config, Connections, NodeOptions, Reply, Request, server::ReplicaHandle};
use protocol::NodeId;
use tokio::time::{Instant, sleep};
use viewservice::{MAX_SERVERS, RequestError};
use wal::Storage;

use crate::{
    cli::{self, Format},
    error::CliError,
};

/// The interval at which a primary/backup server's role is polled for changes.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before a pending registration is reported. After a crash, the previous incarnation
/// briefly keeps the id.
const REGISTRATION_GRACE: Duration = Duration::from_secs(1);

pub(crate) async fn run(flags: &cli::PbFlags, format: Format) -> Result<(), CliError> {
    let (id, node, cluster) = (NodeId(flags.id), &flags.node, flags.node.cluster);
    let advertised = flags.advertise.as_ref().unwrap_or(&flags.listen).0.as_str();
    if advertised.parse().is_ok_and(|addr: SocketAddr| addr.ip().to_canonical().is_unspecified()) {
        return Err(CliError::usage(format!("peers cannot reach {advertised}: set --advertise")));
    }
    let storage = if flags.durable {
        let data = node.data_dir(id)?;
        let storage = Storage::open(data, cluster, id, wal::Config::default())?;
        crate::membership::claim(data, "primary/backup server")?;
        storage
    } else if node.data.is_some() || node.bootstrap {
        return Err(CliError::usage("--data and --bootstrap need --durable"));
    } else {
        eprintln!("server {} keeps its data in memory only", id.0);
        Storage::in_memory(u64::from(std::process::id()) << 16 | u64::from(id.0))
    };
    let advertise = flags.advertise.as_ref().map_or(String::new(), |addr| addr.0.to_string());
    let (addr, view_addr) = (flags.listen.0.clone(), flags.view.0.clone());
    let options = NodeOptions { network: Arc::new(TcpNetwork), cluster, addr, view_addr, storage };
    let server = pbservice::server::open(Config::new(id, advertise), options).await?;
    let report = report_role_changes(flags, server.handle.clone());
    tokio::select! {
        result = node.run_until_signal(id.0, server.with_handle(()), format) => result,
        never = report => match never {},
    }
}

async fn report_role_changes(flags: &cli::PbFlags, handle: ReplicaHandle) -> Infallible {
    let connections =
        Connections::new(Arc::new(TcpNetwork), flags.node.cluster, flags.view.0.clone(), 1);
    let (start, mut last_text) = (Instant::now(), String::new());
    loop {
        sleep(REPORT_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else {
            continue;
        };
        let text = match status.server.member {
            Some(_) => format!("is {:?} in {}", status.server.role, status.server.view),
            None if start.elapsed() < REGISTRATION_GRACE => continue,
            None => {
                format!("is waiting: {}", unregistered_reason(NodeId(flags.id), &connections).await)
            }
        };
        if text != last_text {
            eprintln!("server {} {text}", flags.id);
            last_text = text;
        }
    }
}

async fn unregistered_reason(id: NodeId, connections: &Connections) -> String {
    let servers = match connections.view_status().await {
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
