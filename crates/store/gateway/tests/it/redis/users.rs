//! Logins and permissions.

use std::{fs, time::Duration};

use gateway::users::{Keys, Permissions, Role, Users};
use tokio::time::sleep;

use super::check;
use crate::{
    fixture::{Cluster, Served, save_user, within_timeout},
    redis_client::Redis,
};

/// A gateway with one user, `app`.
struct WithUser {
    cluster: Cluster,
    served: Served,
    password: String,
}

/// Returns the permissions of a user who has `role` for all keys, and may run no scripts.
fn without_scripts(role: Role) -> Permissions {
    Permissions { role, keys: Keys::All, scripts: false }
}

/// Returns the permissions of a user who has `role` under `prefixes`, and may run scripts.
fn with_scripts(role: Role, prefixes: &[&str]) -> Permissions {
    let prefixes = prefixes.iter().map(|prefix| prefix.to_string()).collect();
    Permissions { role, keys: Keys::Under(prefixes), scripts: true }
}

async fn start(permissions: Permissions) -> WithUser {
    let cluster = Cluster::start().await;
    let path = cluster.dir.path().join("users");
    let password = save_user(&path, "app", permissions);
    let served = cluster.gateway(Users::load(&path).unwrap());
    WithUser { cluster, served, password }
}

#[tokio::test]
async fn client_must_log_in_and_has_five_attempts() {
    let WithUser { cluster: _cluster, served, password } = start(without_scripts(Role::Read)).await;
    let mut redis = Redis::connect(served.redis).await;
    check(
        &mut redis,
        &format!(
            "
        get a => -NOAUTH ...
        hello 3 => -NOAUTH ...
        auth {password} => -WRONGPASS ...
        hello 3 auth app {password} => %7 ...
        get a => _
        set a 1 => -NOPERM this user has no permissions to run 'set', which needs the role write
        eval 'return 1' 0 => -NOPERM this user has no permissions to run scripts, ...
        reset => +RESET
        get a => -NOAUTH ..."
        ),
    )
    .await;
    redis.send("auth app wrong\r\n".repeat(5).as_bytes()).await;
    for _ in 1..5 {
        assert!(redis.reply().await.unwrap().starts_with("-WRONGPASS"));
    }
    assert_eq!(redis.reply().await, None);

    let mut redis = Redis::connect(served.redis).await;
    redis.send(b"*2\r\n$4\r\necho\r\n$20000\r\n").await;
    assert_eq!(redis.reply().await.unwrap(), "-ERR Protocol error: invalid bulk length");
    // The limit ends with the login, also within one pipeline.
    let lines = [format!("auth app {password}"), format!("echo {}", "x".repeat(20_000))];
    assert_eq!(Redis::connect(served.redis).await.pipeline(&lines).await[1].len(), 20_001);
}

#[tokio::test]
async fn users_file_of_0_1_is_read() {
    let cluster = Cluster::start().await;
    let path = cluster.dir.path().join("users");
    let text = r#"
        [users.app]
        password_sha256 = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
        role = "write"
        prefixes = ["app:"]
        scripts = true"#;
    fs::write(&path, text).unwrap();
    let served = cluster.gateway(Users::load(&path).unwrap());
    let lines = "auth app test => +OK\n set app:1 1 => +OK\n set b 1 => -NOPERM ...";
    check(&mut Redis::connect(served.redis).await, lines).await;
}

#[tokio::test]
async fn empty_prefix_matches_no_key() {
    let cluster = Cluster::start().await;
    let path = cluster.dir.path().join("users");
    let added = gateway::users::add(&path, "app", with_scripts(Role::Write, &["app:", ""]));
    assert!(matches!(added, Err(gateway::users::Error::EmptyPrefix)));

    cluster.client.put("secret", "1").await.unwrap();
    for prefixes in ["[]", "['']", "['app:', '']"] {
        let digest = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
        let user = format!("password_sha256 = '{digest}'\nrole = 'write'\nprefixes = {prefixes}");
        fs::write(&path, format!("[users.app]\n{user}")).unwrap();
        let served = cluster.gateway(Users::load(&path).unwrap());
        let lines = "auth app test => +OK\n get secret => -NOPERM ...\n keys * => *0";
        check(&mut Redis::connect(served.redis).await, lines).await;
    }
}

#[tokio::test]
async fn monitor_sees_no_key() {
    let WithUser { cluster: _cluster, served, password } =
        start(without_scripts(Role::Monitor)).await;
    let lines = format!(
        "auth app {password} => +OK
        ping => +PONG
        get a => -NOPERM ...
        scan 0 => -NOPERM ...
        dbsize => -NOPERM ...
        watch a => -NOPERM ...
        reset => +RESET"
    );
    check(&mut Redis::connect(served.redis).await, &lines).await;
}

#[tokio::test]
async fn user_stays_within_its_prefixes() {
    let permissions = with_scripts(Role::Admin, &["app:1", "zone:", "app:"]);
    let WithUser { cluster, served, password } = start(permissions).await;
    for key in ["secret", "secret2"] {
        cluster.client.put(key, "1").await.unwrap();
    }
    let mut redis = Redis::connect(served.redis).await;
    check(&mut redis, &format!("auth app {password} => +OK\n set app:1 1 => +OK")).await;

    let mut lines =
        vec!["get secret", "mget app:1 secret", "mset app:1 1 secret 2", "watch secret"];
    lines.extend(["rename app:1 secret", "copy secret app:2", "del app:1 secret"]);
    if cfg!(feature = "scripts") {
        lines.push("eval \"return redis.call('get', 'secret')\" 0");
    }
    for (line, reply) in lines.iter().zip(redis.pipeline(&lines).await) {
        let cause = "-NOPERM this user has no permissions to access 'secret', which is outside";
        assert!(reply.starts_with(cause), "{line}: {reply}");
    }

    check(
        &mut redis,
        "
        set zone:1 1 => +OK
        keys * => *2 $app:1 $zone:1
        scan 0 match s* count 1 => *2 $0 *0
        flushall => +OK
        randomkey => $-1",
    )
    .await;
    assert_eq!(cluster.client.get("secret").await.unwrap().unwrap(), "1");
}

#[tokio::test]
async fn removed_user_loses_its_open_connection() {
    let WithUser { cluster, served, password } = start(without_scripts(Role::Write)).await;
    let mut redis = Redis::connect(served.redis).await;
    check(&mut redis, &format!("auth app {password} => +OK\n flushall => -NOPERM ...")).await;
    fs::write(cluster.dir.path().join("users"), "").unwrap();
    let refusal = async {
        while redis.call("get a").await == "$-1" {
            sleep(Duration::from_millis(100)).await;
        }
    };
    within_timeout(refusal).await;
    check(&mut redis, "get a => -NOAUTH ...").await;
}

#[tokio::test]
async fn client_that_does_not_log_in_gets_few_replies() {
    let WithUser { cluster: _cluster, served, .. } = start(without_scripts(Role::Read)).await;
    let mut redis = Redis::connect(served.redis).await;
    redis.send(&b"a\n".repeat(1000)).await;
    for _ in 0..32 {
        assert_eq!(redis.reply().await.unwrap(), "-NOAUTH Authentication required.");
    }
    assert!(redis.reply().await.unwrap().ends_with("within 10s and 32 commands."));
    assert_eq!(redis.reply().await, None);
}

#[tokio::test]
async fn exec_needs_the_permissions_that_the_user_has_then() {
    let permissions = with_scripts(Role::Write, &["kept", "lost"]);
    let WithUser { cluster, served, password } = start(permissions).await;
    let login = &*format!("auth app {password}");
    let mut waiting = Vec::new();
    for lines in [
        ["multi", "set kept 1"],
        ["multi", "get lost"],
        ["multi", "eval 'return 1' 0"],
        ["watch lost", "multi"],
    ] {
        let mut redis = Redis::connect(served.redis).await;
        let replies = redis.pipeline(&[login, lines[0], lines[1]]).await;
        assert!(replies.iter().all(|reply| reply.starts_with('+')), "{replies:?}");
        waiting.push(redis);
    }

    let path = cluster.dir.path().join("users");
    let text = fs::read_to_string(&path).unwrap();
    let text = text.replace("write", "read").replace("lost", "other").replace("true", "false");
    fs::write(path, text).unwrap();
    let mut redis = Redis::connect(served.redis).await;
    let refusal = async {
        while !redis.pipeline(&[login, "get lost"]).await[1].starts_with("-NOPERM") {
            sleep(Duration::from_millis(100)).await;
        }
    };
    within_timeout(refusal).await;

    for mut redis in waiting {
        check(&mut redis, "exec => -EXECABORT Transaction discarded because of: NOPERM ...").await;
    }
    check(&mut redis, "get kept => $-1").await;
}
