//! A store of one node, and the files beside a store: a backup and the users.

use std::fs;

use serde_json::json;

use super::{answers::Answers, groups::PARTS, keys, site::Site};
use crate::{
    harness::BackgroundProcess,
    redis::{announced, client::Redis},
};

/// The name and the rights of each user.
const USERS: [(&str, &str); 3] = [
    ("reader", "--role read"),
    ("shop", "--role write --prefix early/ --prefix other/ --scripts"),
    ("operator", "--role admin"),
];
/// Commands of Redis that show the rights of a user.
const PROBES: [&str; 5] =
    ["get early/ada", "get late/ada", "set other/key 1", "set key 1", "eval return(1) 0"];

fn start(site: &mut Site) {
    site.start(&[1]);
    site.wait_for_log(1, "the store is ready");
}

pub(super) fn fill(site: &mut Site) {
    start(site);
    for part in PARTS {
        // A backup has the last fencing token.
        site.run_ok("lock with name -- true");
        keys::write(site, part);
    }
    for (name, rights) in USERS {
        let password = site.run_ok(&format!("user add {name} {rights} --users users -o plain"));
        fs::write(site.path(&format!("{name}.password")), password).unwrap();
    }
}

pub(super) async fn read(site: &mut Site, answers: &mut Answers) {
    start(site);
    keys::read(site, answers);
    read_users(site, answers).await;

    site.kill(&[1]);
    fs::remove_dir_all(site.path("node-1")).unwrap();
    start(site);
    answers.ask(site, "check backup late.backup");
    site.run_ok("restore late.backup");
    // A restore issues new versions.
    answers.ask_for(site, "scan --start ''", &["key", "value", "expires_at"]);
}

/// Adds which commands each user may send.
async fn read_users(site: &Site, answers: &mut Answers) {
    let line = "serve gateway --users users --redis 127.0.0.1:0 --http off";
    let mut gateway = BackgroundProcess::start(&mut site.command(line));
    gateway.wait_for_output("is listening on");

    for (name, _) in USERS {
        let mut redis = Redis::connect(announced(&gateway.output())).await;
        let password = fs::read_to_string(site.path(&format!("{name}.password"))).unwrap();
        assert!(redis.call(&format!("auth {name} wrong")).await.starts_with("-WRONGPASS"));
        assert_eq!(redis.call(&format!("auth {name} {password}")).await, "+OK");

        for probe in PROBES {
            // The rest of an error is not a format.
            let reply = redis.call(probe).await;
            answers.add(&format!("{name}: {probe}"), json!(reply.split(' ').next()));
        }
    }
}
