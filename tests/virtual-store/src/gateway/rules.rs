//! Rules of a gateway that random requests do not reach: on timeouts, permissions and memory.

use std::{env, fs, process, time::Duration};

use futures_util::future::join_all;
use gateway::{InProcess, users::Users};
use tokio::time::sleep;
use virtual_hardware::Fault;

use super::{
    LIMITS, ROOMY_LIMITS, expect_soon,
    wire::{Redis, Reply, http},
};
use crate::world::World;

/// A users file in which `app` has the password `test`. Its role is still missing.
const USERS_FILE: &str = "[users.app]
password_sha256 = '9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08'
prefixes = ['app:']
";
/// The same login, for HTTP.
const AUTHORIZATION: &str = "Authorization: Basic YXBwOnRlc3Q=";
/// The time in which a gateway reads its users file again.
const RELOAD_TIME: Duration = Duration::from_secs(6);
/// The size of a large value. Three fit into a gateway's budget of memory, and six do not.
const LARGE_VALUE_BYTES: usize = LIMITS.memory_bytes / 5;

impl World {
    /// Checks all rules of this file, at the same time. The store must be healthy.
    pub async fn check_gateway_rules(&self) {
        let isolated = self.start_gateway("isolated", Users::everybody(), ROOMY_LIMITS);
        let other = self.start_gateway("other", Users::everybody(), LIMITS);
        expect_soon(&mut Redis::connect(&isolated).await, "MSET order 0 {order}x 0", Reply::Ok)
            .await;
        check_memory_budget(&other).await;

        let isolation = [Fault::Isolation { machine: "isolated".into() }];
        self.hardware.begin(&isolation);
        // The second command runs in the direct form, in the general form, or as a listing.
        let commands = ["GET order", "INCRBYFLOAT order 1", "DBSIZE"];
        let orders = join_all(commands.map(|command| check_order(&isolated, command)));
        let handle = check_foreign_handle(&isolated, &other);
        let (connections, path, ()) =
            tokio::join!(biased; orders, handle, self.check_permissions());
        self.hardware.end(&isolation);

        for mut redis in connections {
            expect_soon(&mut redis, "SET order 2", Reply::Ok).await;
        }
        check_own_handle(&isolated, &path).await;
    }

    /// Requires that a user writes only its own keys, and nothing once it has lost its role.
    async fn check_permissions(&self) {
        // A gateway follows a real file. Its name has no effect on the run.
        let path = env::temp_dir().join(format!("virtual-store-users-{}.toml", process::id()));
        let set_role = |role: &str| {
            fs::write(&path, format!("{USERS_FILE}role = '{role}'")).expect("a temporary file");
        };
        set_role("write");
        let users = Users::load(&path).expect("the file is valid");
        let gateway = self.start_gateway("guarded", users, LIMITS);

        let mut redis = Redis::connect(&gateway).await;
        let anonymous = redis.call("SET app:key 0").await;
        redis.call("AUTH app test").await;
        expect_soon(&mut redis, "SET app:key 1", Reply::Ok).await;
        let foreign = redis.call("MSET app:key 2 other:key 2").await;
        redis.pipeline(&["MULTI", "SET app:key 3"]).await;
        set_role("read");
        sleep(RELOAD_TIME).await;
        fs::remove_file(&path).expect("the file exists");
        let queued = redis.call("EXEC").await;
        let put = http(&gateway, "PUT /v1/kv/app:key", &[AUTHORIZATION], "4").await;

        assert!(anonymous.is_error("NOAUTH"), "permissions: no login gets {anonymous:?}");
        assert!(foreign.is_error("NOPERM"), "permissions: another's key gets {foreign:?}");
        assert!(queued.is_error("EXECABORT"), "permissions: a reader's EXEC gets {queued:?}");
        assert_eq!(put.status, 403, "permissions: a reader's PUT is not refused");
        let value = redis.call("GET app:key").await;
        assert_eq!(value, Reply::text("1"), "permissions: a refused write was applied");
    }
}

/// Requires that `command` does not overtake a write which has timed out. Returns their connection.
async fn check_order(isolated: &InProcess, command: &str) -> Redis {
    let mut redis = Redis::connect(isolated).await;
    let reply = redis.call("SET order 1").await;
    assert!(reply.is_error("UNKNOWN"), "a write that was sent and not answered gets {reply:?}");

    let reply = redis.call(command).await;
    let is_refused = matches!(&reply, Reply::Error(text) if text.contains("earlier transaction"));
    assert!(is_refused, "command order: {command} gets {reply:?}");
    redis
}

/// Requires that `other` stores no abort for a transaction of which no shard has heard. The handle
/// could be made up, and the abort would then never expire. Returns the path of the outcome.
async fn check_foreign_handle(isolated: &InProcess, other: &InProcess) -> String {
    let body = r#"{"then":[{"put":"{order}x","value":"1"}]}"#;
    let response = http(isolated, "POST /v1/txn", &[], body).await;
    assert_eq!(response.status, 504, "a write was sent and not answered: {response:?}");
    let path = response.json()["outcome"].as_str().expect("a 504 has a path").to_owned();

    for method in ["POST", "GET"] {
        let response = http(other, &format!("{method} {path}"), &[], "").await;
        assert_eq!(
            response.json()["status"],
            "unknown",
            "foreign handles: {method} gets {response:?}"
        );
    }
    path
}

/// Requires that the gateway which has begun the transaction at `path` settles it, and truly.
async fn check_own_handle(gateway: &InProcess, path: &str) {
    let settled = http(gateway, &format!("POST {path}"), &[], "").await;
    let expected = match settled.json()["status"].as_str() {
        Some("committed") => "1",
        Some("aborted") => "0",
        _ => panic!("foreign handles: the gateway's own transaction gets {settled:?}"),
    };
    let read = http(gateway, "GET /v1/kv/{order}x", &[], "").await;
    assert_eq!(read.body, expected, "foreign handles: the outcome was {settled:?}");
}

/// Requires that a gateway without memory closes the connection that holds the most, and no other.
async fn check_memory_budget(gateway: &InProcess) {
    let set = format!("SET large {}", "x".repeat(LARGE_VALUE_BYTES));
    let mut greedy = Redis::connect(gateway).await;
    greedy.pipeline(&["MULTI", &set, &set, &set]).await;

    let mut modest = Vec::new();
    for _ in 0..3 {
        let mut redis = Redis::connect(gateway).await;
        let replies = redis.try_pipeline(&["MULTI", &set]).await;
        assert_eq!(
            replies,
            Some(vec![Reply::Ok, Reply::text("QUEUED")]),
            "connection budget: one is closed"
        );
        modest.push(redis);
    }

    let replies = greedy.try_pipeline(&["DISCARD"]).await;
    assert_ne!(replies, Some(vec![Reply::Ok]), "connection budget: the connections hold too much");
    for mut redis in modest {
        let replies = redis.try_pipeline(&["DISCARD"]).await;
        assert_eq!(
            replies,
            Some(vec![Reply::Ok]),
            "connection budget: a modest connection is closed"
        );
    }
}
