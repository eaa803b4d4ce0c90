//! What begins before a long outage and ends after it: a watch, deadlines, a backup and its restore.
//!
//! Each must go on for the working group, must not claim what needs the other group, and must be
//! right once that group is back.

use std::{collections::BTreeMap, error::Error, time::Duration};

use cluster::{Bytes, Client, Entry, Expiry, Version};
use futures_util::future::{join, join_all};
use gateway::InProcess;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    RECOVERY_TIME, expect_soon,
    outage::{SETTLE_TIME, Sides, in_time},
    wire::{Event, Events, Redis, Reply},
};
use crate::checks::retry;

/// The prefix of the watched keys. It has no hash tag, so the watch needs every group.
const WATCHED: &str = "watched";
/// The lifetime of the keys that expire during the outage, in seconds.
const SHORT_TTL_SECONDS: u64 = 8;
/// The lifetime of the keys that outlive the run, in seconds.
const LONG_TTL_SECONDS: u64 = 3600;
/// The time into the outage at which a backup is tried.
const BACKUP_TIME: Duration = Duration::from_secs(3);
/// The timeout of the backup and the restore. A failing backup then ends before [`SETTLE_TIME`].
const TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which a watch must send a change of a working group, or say that it is stalled.
const EVENT_TIME: Duration = Duration::from_secs(7);
/// How far a restore skips the versions of its backup.
const SKIPPED_VERSIONS: u64 = 1_000_000;

type Entries = BTreeMap<Bytes, Entry>;

pub struct Lasting {
    client: Client,
    events: Events,
    /// The id of the watch's latest event.
    position: String,
    /// The keys that are restored, as the backup has them.
    saved: Entries,
    /// The version above which the restored keys must be.
    version_floor: Version,
}

impl Lasting {
    /// Takes the backup, begins its restore, sets the deadlines, and starts the watch.
    pub async fn prepare(sides: &Sides, gateway: &InProcess, client: Client) -> Self {
        let mut redis = Redis::connect(gateway).await;
        let tags = [&sides.down, &sides.up];
        // These writes also give the client an id, which it cannot get while the first set is down.
        let expiry = Expiry::In(Duration::from_secs(LONG_TTL_SECONDS));
        for tag in tags {
            let put = async || client.put_expiring(format!("{tag}saved"), "old", expiry).await;
            retry(put).await.expect("the store is healthy");
        }
        let mut saved = take_backup(&client).await;
        let last_version = saved.values().map(|entry| entry.version.0).max().unwrap_or_default();
        saved.retain(|key, _| key.ends_with(b"saved"));
        assert_eq!(saved.len(), tags.len(), "whole backup: an acknowledged write is missing");

        let version_floor = Version(last_version + SKIPPED_VERSIONS);
        client.store().skip_versions(version_floor).await.expect("the store is healthy");
        for tag in tags {
            expect_soon(&mut redis, &format!("SET {tag}saved new"), Reply::Ok).await;
            for (name, ttl) in [("short", SHORT_TTL_SECONDS), ("long", LONG_TTL_SECONDS)] {
                expect_soon(&mut redis, &format!("SET {tag}{name} 1 EX {ttl}"), Reply::Ok).await;
            }
        }

        // Skipping versions would end an earlier watch.
        let mut events = Events::open(gateway, WATCHED, None).await.expect("the store is healthy");
        let position = events.next().await.id;
        Self { client: client.with_timeout(TIMEOUT), events, position, saved, version_floor }
    }

    /// Runs during the outage, which has begun at `start`.
    pub async fn during(&mut self, sides: &Sides, gateway: &InProcess, start: Instant) {
        sleep_until(start + BACKUP_TIME).await;
        let store = self.client.store();
        let (backup, skip) = join(store.backup(), store.skip_versions(self.version_floor)).await;
        assert!(backup.is_err(), "whole backup: it succeeds without {}", sides.victim);
        assert!(skip.is_err(), "repeated restore: versions are skipped without {}", sides.victim);

        sleep_until(start + SETTLE_TIME).await;
        let up = &sides.up;
        let mut redis = Redis::connect(gateway).await;
        let commands = [format!("GET {up}short"), format!("GET {up}long")];
        let replies = in_time("a read", redis.pipeline(&commands)).await;
        assert_eq!(
            replies,
            [Reply::Nil, Reply::text("1")],
            "deadlines: the working group is wrong"
        );

        let key = format!("{WATCHED}{up}");
        assert_eq!(
            redis.call(&format!("SET {key} 1")).await,
            Reply::Ok,
            "gateway availability: a write"
        );
        let change = timeout(EVENT_TIME, next_change(&mut self.events, Some(sides))).await;
        let change =
            change.expect("watched changes: the change of a working group does not arrive");
        assert_eq!(describe(&change), format!("{key} 1"), "watched changes: the change is wrong");
        self.position = change.id;

        // The watcher will resume from before this change.
        assert_eq!(
            redis.call(&format!("SET {key} 2")).await,
            Reply::Ok,
            "gateway availability: a write"
        );
        assert_eq!(
            self.restore().await,
            1,
            "repeated restore: only the working group can take its key"
        );
    }

    /// Runs once both groups serve again, at another `gateway` than before.
    pub async fn after(self, sides: &Sides, gateway: &InProcess) {
        let Sides { down, up, .. } = sides;
        let mut redis = Redis::connect(gateway).await;
        expect_soon(&mut redis, &format!("GET {down}short"), Reply::Nil).await;
        let reply = redis.call(&format!("GET {down}long")).await;
        assert_eq!(reply, Reply::text("1"), "deadlines: a key has gone early");

        expect_soon(&mut redis, &format!("SET {WATCHED}{down} 3"), Reply::Ok).await;
        let resume = async || Events::open(gateway, WATCHED, Some(&self.position)).await;
        let mut events = retry(resume).await.expect("watched changes: it cannot be resumed");
        let mut changes = Vec::new();
        while changes.len() < 2 {
            let change = timeout(RECOVERY_TIME, next_change(&mut events, None)).await;
            changes.push(describe(&change.expect("watched changes: a change is skipped")));
        }
        // Changes of different shards arrive in any order.
        changes.sort_by_key(|change| change.contains(down));
        let expected = [format!("{WATCHED}{up} 2"), format!("{WATCHED}{down} 3")];
        assert_eq!(changes, expected, "watched changes: a change is repeated or skipped");

        let repeat = async || {
            let restored = self.restore().await;
            if restored == self.saved.len() { Ok(()) } else { Err(()) }
        };
        retry(repeat).await.expect("repeated restore: it cannot be repeated");
        let after = take_backup(&self.client).await;
        for (key, saved) in &self.saved {
            let entry = &after[key];
            let is_equal = entry.value == saved.value && entry.deadline == saved.deadline;
            let is_new = entry.version > self.version_floor;
            assert!(is_equal && is_new, "repeated restore: {saved:?} has become {entry:?}");
        }
    }

    /// Writes the saved keys with their deadlines, and returns how many writes were acknowledged.
    async fn restore(&self) -> usize {
        let puts = self.saved.iter().map(|(key, entry)| {
            let expiry = entry.deadline.map_or(Expiry::Never, Expiry::At);
            self.client.put_expiring(key.clone(), entry.value.clone(), expiry)
        });
        join_all(puts).await.iter().filter(|result| result.is_ok()).count()
    }
}

/// Requires that a backup at the end of an outage has each transaction that was in doubt wholly or
/// not at all. These are the write to both `sides`, and transfers between the `accounts`.
pub async fn check_backup(client: &Client, sides: &Sides, accounts: &[Bytes]) {
    let entries = take_backup(client).await;
    let number = |key: &[u8]| -> i64 {
        let Some(entry) = entries.get(key) else { return 0 };
        String::from_utf8_lossy(&entry.value).parse().expect("the value is a number")
    };
    let total: i64 = accounts.iter().map(|key| number(key)).sum();
    assert_eq!(total, 0, "whole backup: it has half of a transfer");
    let locked = sides.locked_key(0);
    assert_eq!(
        number(sides.down.as_bytes()),
        number(locked.as_bytes()),
        "whole backup: half of an MSET"
    );
}

/// Takes a backup as soon as that is possible, and returns its keys.
async fn take_backup(client: &Client) -> Entries {
    let attempt = async || -> Result<Entries, Box<dyn Error>> {
        let mut backup = client.store().backup().await?;
        let mut entries = Entries::new();
        while let Some(page) = backup.next_page().await? {
            entries.extend(page);
        }
        Ok(entries)
    };
    retry(attempt).await.expect("whole backup: it fails although all groups work")
}

/// Waits for the next change. During an `outage`, the watch must not claim to be current.
async fn next_change(events: &mut Events, outage: Option<&Sides>) -> Event {
    loop {
        let event = events.next().await;
        match (event.name.as_str(), outage) {
            ("message", _) => return event,
            ("progress", Some(sides)) => {
                panic!("watched changes: it is current without {}", sides.victim)
            }
            _ => {}
        }
    }
}

/// Returns the key and the value of a change.
fn describe(change: &Event) -> String {
    let field = |name| change.data[name].as_str().unwrap_or_default();
    format!("{} {}", field("key"), field("value"))
}
