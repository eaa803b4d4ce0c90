//! A node inside a program, on a real disk and port.

use std::time::Duration;

use cluster::{
    Client, Config, Expect, Node,
    lockmgr::{LockMode, LockSpec},
};
use futures_util::future::try_join_all;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn node_serves_keys_and_locks_and_keeps_them_at_a_new_port() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || {
        let config = Config { listen: "127.0.0.1:0".into(), ..Config::new(&dir) };
        let node = Node::start(config).await.unwrap();
        (Client::connect(node.addr()).await.unwrap().with_timeout(TIMEOUT), node)
    };
    let token = async |client: &Client, name: &str| {
        let session = client.lock_session(TIMEOUT).await.unwrap();
        let lock = LockSpec::new(name, LockMode::X);
        session.acquire(vec![lock.clone()], TIMEOUT).await.unwrap();
        session.token(&lock.name).unwrap()
    };

    let (client, node) = start().await;
    let appends = (0..20)
        .map(|_| client.clone())
        .map(|client| tokio::spawn(async move { client.append("log", "x").await }));
    assert!(try_join_all(appends).await.unwrap().iter().all(Result::is_ok));
    let version = client.put("key", "old").await.unwrap();
    assert_eq!(client.cas("key", Expect::Absent, "new").await.unwrap(), None);
    assert!(client.cas("key", Expect::Version(version), "new").await.unwrap() > Some(version));
    let first_token = token(&client, "a").await;
    node.shutdown().await.unwrap();

    let (client, _node) = start().await;
    let values = client.get_many(["log", "key"]).await.unwrap();
    assert_eq!(values, [Some("x".repeat(20).into()), Some("new".into())]);
    assert!(client.delete("key").await.unwrap());
    assert!(token(&client, "b").await > first_token);
}

#[tokio::test]
async fn node_on_a_wildcard_address_must_be_listed_or_advertise() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let founder = Config { listen: "127.0.0.1:0".into(), ..Config::new(&first) };
    let founder = Node::start(founder).await.unwrap();
    let unlisted = Config {
        listen: "0.0.0.0:0".into(),
        join: vec![founder.addr().into()],
        ..Config::new(&second)
    };
    let error = Node::start(unlisted).await.unwrap().wait().await.unwrap_err();
    assert!(error.to_string().contains("--advertise"), "{error}");
}
