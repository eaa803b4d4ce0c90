//! The stores without shards: `kvpaxos`, and `pbservice` with its view service.

use std::{fs, sync::Arc};

use net::{ConnectionLimits, Identity, PeerTransport, Peers, PeersConfig, TcpNetwork};
use paxosrsm::{Codec, SeqNum, sessions::Sessions};
use pbservice::{ClientReply, OpenSession, Reply, Request, Submit};
use protocol::Gid;
use serde_json::json;

use super::{
    answers::Answers,
    groups::{Group, PARTS},
    keys,
    site::{FIRST, Site, VIEW_SERVICE},
};
use crate::harness::TIMEOUT;

/// The servers of the primary/backup store. The first is the primary in the fixture.
const SERVERS: [u16; 2] = [1, 2];

pub(super) fn kvpaxos_group(site: &Site) -> Group {
    Group::new::<Sessions<kvpaxos::Store>>(site, "kvpaxos", Gid::NONE, FIRST)
}

pub(super) async fn fill_kvpaxos(site: &mut Site) {
    site.start(&FIRST);
    site.run_ok("status --wait 60s");
    let group = kvpaxos_group(site);
    for part in PARTS {
        keys::write(site, part);
        let append = kvpaxos::Command::Append(format!("{part}/retried").into(), "once".into());
        group.submit_and_keep(site, part, group.in_new_session(append).await).await;
        group.snapshot_after(site, part).await;
    }
}

pub(super) async fn read_kvpaxos(site: &mut Site, answers: &mut Answers) {
    site.start(&FIRST);
    let group = kvpaxos_group(site);
    for part in PARTS {
        group.retry(site, part).await;
    }
    answers.ask(site, "scan");
    keys::read(site, answers);
}

/// The backup joins between the two parts, so its log has the first part in the form of a checkpoint.
pub(super) async fn fill_pbservice(site: &mut Site) {
    site.start(&[VIEW_SERVICE]);
    for (server, part) in SERVERS.into_iter().zip(PARTS) {
        site.start(&[server]);
        wait_for_view(site, server).await;
        keys::write(site, part);

        let open = Request::OpenSession(OpenSession { nonce: 7 });
        let ClientReply::SessionOpened(session) = call_primary(site, open).await else { panic!() };
        let command = pbservice::Command::Append(format!("{part}/retried").into(), "once".into());
        let request = Request::Submit(Submit { session, seq: SeqNum(1), command });
        fs::write(site.path(&format!("{part}.request")), request.to_bytes()).unwrap();
        call_primary(site, request).await;
    }
}

pub(super) async fn read_pbservice(site: &mut Site, answers: &mut Answers) {
    // After the start, one server gets a copy from the other. Only this reads the logs of both.
    for server in SERVERS {
        let line = format!("wal export node-{server}");
        let export = site.run_ok(&line);
        let mut pairs: Vec<_> = export.lines().collect();
        pairs.sort_unstable();
        answers.add(&line, json!(pairs));
    }

    site.start(&[VIEW_SERVICE]);
    let status = async |site: &Site| connect(site).view_status().await.ok();
    let status = site.until("the view service answers", status).await;
    let members: Vec<_> = status.view.servers().map(|server| server.member).collect();
    let view = json!({
        "number": status.view.number,
        "members": members,
        "is_acknowledged": status.is_acknowledged,
        "last_incarnation": status.last_incarnation,
    });
    answers.add("the view", view);

    site.start(&SERVERS);
    for part in PARTS {
        let request = fs::read(site.path(&format!("{part}.request"))).unwrap();
        let reply = call_primary(site, Request::decode(&request.into()).unwrap()).await;
        assert_eq!(reply, ClientReply::Applied(pbservice::Response::Written));
    }
    keys::read(site, answers);
}

fn connect(site: &Site) -> pbservice::Connections {
    pbservice::Connections::new(Arc::new(TcpNetwork), site.addr(VIEW_SERVICE).clone(), 1)
}

/// Waits until the view has `count` servers, each with all data.
async fn wait_for_view(site: &mut Site, count: u16) {
    site.until("the view is complete", async |site| {
        let status = connect(site).view_status().await.ok();
        status.filter(|status| {
            status.is_acknowledged && status.view.servers().count() == usize::from(count)
        })
    })
    .await;
}

/// Sends a request to the servers in turn, until one accepts it as the primary.
async fn call_primary(site: &mut Site, request: Request) -> ClientReply {
    let members = site.members(&SERVERS).0;
    let config = PeersConfig {
        identity: Identity::client(),
        service: pbservice::server::SERVICE.to_owned(),
        addrs: members.clone(),
        limits: ConnectionLimits::CLIENT,
        call_timeout: |_| TIMEOUT,
        seed: 1,
    };
    let servers = Peers::<Request, Reply>::new(Arc::new(TcpNetwork), config);

    site.until("the primary accepts a request", async |_| {
        for server in members.keys() {
            if let Ok(Reply::Client(Ok(reply))) = servers.call(*server, request.clone()).await {
                return Some(reply);
            }
        }
        None
    })
    .await
}
