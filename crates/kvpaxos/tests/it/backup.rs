//! Backups of real servers.

use kvpaxos::{BackupFailed, Client, MAX_PAGE_KEYS, Version};
use testkit::{Parts, TestCluster, b};

async fn put_two_pages(client: &mut Client, value: &str) {
    for page in 0..2 {
        let pair = |number| (b(&format!("{page}/{number:04}")), b(value));
        client.put_many((0..MAX_PAGE_KEYS).map(pair).collect()).await.expect("put");
    }
}

#[tokio::test]
async fn backup_is_the_store_at_its_start_while_writes_go_on() {
    let cluster = TestCluster::kv(Parts::fast()).await;
    let (mut reader, mut writer) = (cluster.kv_client(1), cluster.kv_client(2));
    put_two_pages(&mut writer, "old").await;
    let (mut backup, mut values) = (reader.backup().await.expect("a backup"), Vec::new());
    assert_eq!(backup.summary().clock, Version(2 * MAX_PAGE_KEYS as u64));
    while let Some(page) = backup.next_page().await.expect("a page") {
        values.extend(page.into_iter().map(|(_, entry)| entry.value));
        put_two_pages(&mut writer, "new").await;
    }
    assert_eq!(values, vec![b("old"); 2 * MAX_PAGE_KEYS]);
}

#[tokio::test]
async fn later_backup_fails_a_download_instead_of_mixing_two_moments() {
    let cluster = TestCluster::kv(Parts::fast()).await;
    let (mut reader, mut writer) = (cluster.kv_client(1), cluster.kv_client(2));
    put_two_pages(&mut writer, "old").await;
    let mut backup = reader.backup().await.expect("a backup");
    backup.next_page().await.expect("a page");
    put_two_pages(&mut writer, "new").await;
    writer.backup().await.expect("a later backup");
    assert_eq!(backup.next_page().await, Err(BackupFailed::ImageLost.into()));
}
