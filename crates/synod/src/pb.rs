//! `synod pb`: runs a server of a primary/backup store and reports changes of its role.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use net::Tcp;
use pbservice::{Config, Connections, Home, Reply, Request, server::Door};
use protocol::NodeId;
use tokio::time::{Instant, sleep};
use viewservice::{MAX_SERVERS, Refused};
use wal::Storage;

use crate::{
    cli::{self, Format},
    failure::Failure,
};

/// How often the server's role is checked for a change.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How long registration may take unreported. After a crash the id is taken for part of this time.
const REGISTRATION_GRACE: Duration = Duration::from_secs(1);

pub(crate) async fn run(flags: &cli::Pb, format: Format) -> Result<(), Failure> {
    let (id, node, cluster) = (NodeId(flags.id), &flags.node, flags.node.cluster);
    let public = flags.advertise.as_ref().unwrap_or(&flags.listen).0.as_str();
    if public.parse().is_ok_and(|addr: SocketAddr| addr.ip().to_canonical().is_unspecified()) {
        return Err(Failure::usage(format!("peers cannot reach {public}: set --advertise")));
    }
    let storage = if flags.durable {
        let data = node.directory(id)?;
        let storage = Storage::open(data, cluster, id, wal::Config::default())?;
        crate::company::claim(data, "primary/backup server")?;
        storage
    } else if node.data.is_some() || node.bootstrap {
        return Err(Failure::usage("--data and --bootstrap need --durable"));
    } else {
        eprintln!("server {} keeps its data in memory only", id.0);
        Storage::memory(u64::from(std::process::id()) << 16 | u64::from(id.0))
    };
    let advertise = flags.advertise.as_ref().map_or(String::new(), |addr| addr.0.to_string());
    let (addr, view) = (flags.listen.0.clone(), flags.view.0.clone());
    let home = Home { network: Arc::new(Tcp), cluster, addr, view, storage };
    let server = pbservice::server::open(Config::new(id, advertise), home).await?;
    let report = report_changes(flags, server.door.clone());
    tokio::select! {
        result = node.run_until_signal(id.0, server.with(()), format) => result,
        never = report => match never {},
    }
}

async fn report_changes(flags: &cli::Pb, door: Door) -> Infallible {
    let connections = Connections::new(Arc::new(Tcp), flags.node.cluster, flags.view.0.clone(), 1);
    let (start, mut last) = (Instant::now(), String::new());
    loop {
        sleep(REPORT_INTERVAL).await;
        let Ok(Reply::Status(status)) = door.request(None, Request::Status).await else { continue };
        let text = match status.server.member {
            Some(_) => format!("is {:?} in {}", status.server.duty, status.server.view),
            None if start.elapsed() < REGISTRATION_GRACE => continue,
            None => format!("waits: {}", why_unregistered(NodeId(flags.id), &connections).await),
        };
        if text != last {
            eprintln!("server {} {text}", flags.id);
            last = text;
        }
    }
}

async fn why_unregistered(id: NodeId, connections: &Connections) -> String {
    let servers = match connections.views().await {
        Ok(status) => status.servers,
        Err(why) => return format!("cannot reach the view service ({why})"),
    };
    match servers.iter().find(|known| known.server.member.node == id) {
        Some(known) => format!("another server with this id is alive at {}", known.server.addr),
        None if servers.len() >= MAX_SERVERS => format!("{}; stop an idle one", Refused::TooMany),
        None => "the view service has not replied yet".to_owned(),
    }
}
