//! Multi-key operations and scans through the client.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvpaxos::{Client, Error, KeyRange, MAX_KEYS_PER_CALL, MAX_RESULT_BYTES, MAX_VALUE, Scan};
use table::MAX_PAGE_BYTES;

use crate::{b, harness::in_memory};

#[virtual_time::test]
async fn get_many_returns_values_of_put_many() {
    let cluster = in_memory().await;
    let mut client = cluster.kv_client(1);
    assert_eq!(client.put_many(Vec::new()).await, Ok(Vec::new()));
    assert_eq!(client.get_many(Vec::new()).await, Ok(Vec::new()));
    let first = client.put(b("a"), b("old")).await.expect("put");
    let pairs = vec![(b("a"), b("1")), (b("b"), b("2")), (b("c"), b("3"))];
    let versions = client.put_many(pairs).await.expect("put");
    assert_eq!(versions.len(), 3);
    assert!(first < versions[0] && versions.windows(2).all(|pair| pair[0] < pair[1]));
    let mut reader = cluster.kv_client(2);
    let actual = reader.get_many(vec![b("c"), b("missing"), b("a")]).await.expect("get");
    let expected = [Some((b("3"), versions[2])), None, Some((b("1"), versions[0]))];
    assert_eq!(actual, expected);
    assert_eq!(reader.get(b("b")).await, Ok(Some((b("2"), versions[1]))));
}

/// The largest valid calls must fit the frames between client, follower and leader.
#[virtual_time::test]
async fn calls_succeed_at_size_limit_and_fail_above() {
    let cluster = in_memory().await;
    let mut clients: Vec<Client> = (1..=3).map(|seed| cluster.kv_client(seed)).collect();
    let third_of_limit = Bytes::from(vec![7; MAX_RESULT_BYTES / 3]);
    let keys: Vec<Bytes> = (0..4).map(|n| b(&format!("large{n}"))).collect();
    for key in &keys {
        clients[0].put(key.clone(), third_of_limit.clone()).await.expect("put");
    }

    // The clients start at different servers, so the result must also fit when forwarded.
    for client in &mut clients {
        let actual = client.get_many(keys[..3].to_vec()).await.expect("three values fit");
        assert!(
            actual.iter().flatten().all(|(value, _)| *value == third_of_limit),
            "a value differs"
        );
        assert_eq!(client.get_many(keys.clone()).await, Err(Error::ReplyTooLarge));
    }

    let client = &mut clients[0];
    let small_keys = |count: usize| (0..count).map(|n| b(&format!("m{n}"))).collect::<Vec<_>>();
    let pairs = |count: usize| small_keys(count).into_iter().map(|key| (key, b("v"))).collect();
    client.put_many(pairs(MAX_KEYS_PER_CALL)).await.expect("at the limit");
    let actual = client.get_many(small_keys(MAX_KEYS_PER_CALL)).await.expect("at the limit");
    assert_eq!(actual.iter().flatten().count(), MAX_KEYS_PER_CALL);
    assert_eq!(client.put_many(pairs(MAX_KEYS_PER_CALL + 1)).await, Err(Error::TooLarge));
    assert_eq!(client.get_many(small_keys(MAX_KEYS_PER_CALL + 1)).await, Err(Error::TooLarge));

    let two_pairs = |size: usize| vec![(b("x"), Bytes::from(vec![1; size])); 2];
    client.put_many(two_pairs(MAX_VALUE / 2)).await.expect("two half-size values fit");
    assert_eq!(client.put_many(two_pairs(MAX_VALUE)).await, Err(Error::TooLarge));
}

#[virtual_time::test]
async fn scan_continues_after_leader_change() {
    let mut cluster = in_memory().await;
    let mut client = cluster.kv_client(1);
    let mut expected = BTreeSet::new();
    for n in 0..30 {
        let key = b(&format!("k{n}"));
        // Four of these values fill a page.
        client.put(key.clone(), Bytes::from(vec![0; MAX_PAGE_BYTES / 4])).await.expect("put");
        expected.insert(key);
    }

    let mut found = Vec::new();
    let mut next = Some(b("k"));
    let mut pages = 0;
    while let Some(start) = next {
        let range = KeyRange { start, ..KeyRange::prefix("k") };
        let page = client.scan(Scan::new(range)).await.expect("a page");
        found.extend(page.entries.into_iter().map(|(key, _)| key));
        next = page.next;
        pages += 1;
        assert!(pages <= 31, "the scan of 30 keys does not end");

        if pages == 3 {
            let leader = cluster.kv_leader().await;
            cluster.stop(leader).await;
            let deleted = next.clone().expect("the first key of the next page");
            client.delete(deleted.clone()).await.expect("a majority is left");
            expected.remove(&deleted);
        }
    }

    assert!(pages >= 7, "{pages} pages");
    assert_eq!(found, expected.into_iter().collect::<Vec<_>>());
}
