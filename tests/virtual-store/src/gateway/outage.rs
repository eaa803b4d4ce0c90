//! Users of Redis and HTTP during the outage of one group. They must go on using another group, and
//! be refused at once if they need the group that is down.

use std::{fmt::Debug, time::Duration};

use cluster::{Bytes, Client};
use futures_util::future::{join, join_all, join3};
use gateway::{InProcess, users::Users};
use protocol::Gid;
use shardmaster::Change;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{
    LIMITS, expect_soon,
    lasting::{Lasting, check_backup},
    wire::{Events, Redis, Reply, http},
};
use virtual_time::event_log::tell;

use crate::world::World;

/// The time after which an outage delays no request for another group, as the manual says.
pub const SETTLE_TIME: Duration = Duration::from_secs(12);
/// The time in which such a request must then be answered.
const REPLY_TIME: Duration = Duration::from_secs(1);
/// The time that a gateway gets to connect to a healthy store.
const START_TIME: Duration = Duration::from_secs(1);
/// A time into an outage at which no gateway knows of it. It does when a request of that time fails.
const UNNOTICED_TIME: Duration = Duration::from_secs(2);
/// The pause between two requests of a user.
const PAUSE: Duration = Duration::from_millis(600);
/// The number of keys that the write which meets the outage has in the working group.
const LOCKED_KEYS: usize = 100;

/// The two sides of an outage.
pub struct Sides {
    /// The group that fails.
    pub victim: Gid,
    /// A key of that group. It is a hash tag, so that all keys that contain it are in the same shard.
    pub down: String,
    /// Such a key of another group.
    pub up: String,
}

pub struct OutageUsers {
    sides: Sides,
    gateway: InProcess,
    /// A second gateway, which gets its first request during the outage.
    idle: InProcess,
    /// A Redis connection that lasts through the outage.
    redis: Redis,
    lasting: Lasting,
}

impl World {
    /// Starts two gateways and connects to one, before the outage of `victim`.
    pub async fn outage_users(&self, victim: Gid) -> OutageUsers {
        let sides = self.swap_shards(victim).await;
        let gateway = self.start_gateway("gateway", Users::everybody(), LIMITS);
        let idle = self.start_gateway("idle", Users::everybody(), LIMITS);
        let mut redis = Redis::connect(&gateway).await;
        sides.check_both_serve(&mut redis).await;
        sleep(START_TIME).await;

        let lasting = Lasting::prepare(&sides, &gateway, self.operator_client().await).await;
        OutageUsers { sides, gateway, idle, redis, lasting }
    }

    /// Moves a shard from `victim` to another group, and the shard of the empty key to `victim`.
    /// So an old owner is down for one shard, and `TIME` must not count on the empty key.
    async fn swap_shards(&self, victim: Gid) -> Sides {
        let mut shardmaster = self.shardmaster().await;
        let map = shardmaster.map(None).await.expect("the store is healthy");
        let other = *map.groups.keys().find(|gid| **gid != victim).expect("there are two groups");
        let down = map.shard_of(b"");
        let up = map.shards_of(victim).find(|shard| *shard != down).expect("a group has shards");
        tell(&format!("the operator moves {down} to {victim}, and {up} to {other}"));
        for (shard, owner) in [(down, victim), (up, other)] {
            if map.owner(shard) != owner {
                shardmaster.change(Change::Move(shard, owner)).await.expect("the store is healthy");
            }
        }

        let tag_of = |shard| {
            let mut tags = (0..100_000).map(|number| format!("{{{number}}}"));
            tags.find(|tag| map.shard_of(tag.as_bytes()) == shard).expect("each shard has tags")
        };
        Sides { victim, down: tag_of(down), up: tag_of(up) }
    }
}

impl OutageUsers {
    /// Requires that an outage, which has just begun and lasts for `time`, takes only its own keys.
    pub async fn check_outage(&mut self, time: Duration) {
        let Self { sides, gateway, idle, redis, lasting } = self;
        let start = Instant::now();
        let end = start + time - REPLY_TIME;

        let check = async {
            let unnoticed = sides.check_unnoticed_pipeline(idle, start);
            let (in_doubt, ()) = join(sides.write_into_silence(redis), unnoticed).await;
            sleep_until(start + SETTLE_TIME).await;
            let reply = Redis::connect(idle).await.call(&format!("SET {}d 1", sides.up)).await;
            assert_eq!(
                reply,
                Reply::Ok,
                "gateway availability: a gateway that was idle does not serve"
            );

            sides.check_watch_in_pool(gateway).await;
            sides.check_new_watches(gateway).await;
            if let Some(handle) = in_doubt {
                sides.check_transaction_in_doubt(gateway, &handle).await;
            }
            while Instant::now() < end {
                sides.check_working_group(gateway, redis).await;
                sleep(PAUSE).await;
            }
        };
        let others = (0..LIMITS.store_permits).flat_map(|user| sides.requests_that_wait(user));
        let others = join_all(others.map(|request| repeat(gateway, request)));
        _ = join3(check, timeout_at(end, others), lasting.during(sides, gateway, start)).await;
    }

    /// Requires that all goes on once the outage is over. `client` is any client of the store.
    pub async fn check_return(mut self, client: &Client, accounts: &[Bytes]) {
        let both_serve = self.sides.check_both_serve(&mut self.redis);
        tokio::join!(biased; both_serve, check_backup(client, &self.sides, accounts));
        self.lasting.after(&self.sides, &self.idle).await;
    }
}

impl Sides {
    /// Returns a command that gives `value` to one key of the victim, and to many of the other group.
    fn write_to_both(&self, value: u32) -> String {
        let mut command = format!("MSET {} {value}", self.down);
        for number in 0..LOCKED_KEYS {
            command += &format!(" {} {value}", self.locked_key(number));
        }
        command
    }

    /// Returns one of the keys of the working group that are always written together with `down`.
    pub fn locked_key(&self, number: usize) -> String {
        format!("{}a{number:02}", self.up)
    }

    async fn check_both_serve(&self, redis: &mut Redis) {
        expect_soon(redis, &self.write_to_both(1), Reply::Ok).await;
    }

    /// Sends a pipeline that writes in both groups and reads a key. Returns its handle if it is in doubt.
    /// It is not applied if it has certainly not reached the victim, whose ports may be closed.
    async fn write_into_silence(&self, redis: &mut Redis) -> Option<String> {
        let replies = redis.pipeline(&[self.write_to_both(2), format!("GET {}c", self.up)]).await;
        match &replies[0] {
            reply if reply.is_unavailable() => None,
            Reply::Error(error) if error.starts_with("UNKNOWN") => {
                Some(error.rsplit(' ').next().expect("it ends with the handle").to_owned())
            }
            reply => panic!("a write to a group that is down gets {reply:?}"),
        }
    }

    /// Requires that reads of the working group do not fail with the rest of their pipeline.
    ///
    /// The gateway did not know of the outage when they arrived.
    async fn check_unnoticed_pipeline(&self, gateway: &InProcess, start: Instant) {
        let Self { down, up, .. } = self;
        sleep_until(start + UNNOTICED_TIME).await;
        let commands = [format!("GET {up}e"), format!("GET {down}e"), format!("EXISTS {up}e")];
        let replies = Redis::connect(gateway).await.pipeline(&commands).await;
        assert_eq!(replies[0], Reply::Nil, "gateway availability: a pipeline fails as a whole");
        self.assert_refused(&replies[1]);
        assert_eq!(
            replies[2],
            Reply::Integer(0),
            "gateway availability: a pipeline fails as a whole"
        );
    }

    /// Requires that a `WATCH` of the victim's key stops its own `EXEC`, and not the next one.
    async fn check_watch_in_pool(&self, gateway: &InProcess) {
        let watch = format!("WATCH {}", self.down);
        let set = format!("SET {}f 1", self.up);
        let mut redis = Redis::connect(gateway).await;
        let replies = in_time(&watch, redis.pipeline(&[&watch, "MULTI", &set, "EXEC"])).await;
        self.assert_refused(&replies[3]);

        // A library that gives up ends a `WATCH` only if that has succeeded.
        if redis.call(&watch).await == Reply::Ok {
            redis.call("UNWATCH").await;
        }
        let replies = in_time(&set, redis.pipeline(&["MULTI", &set, "EXEC"])).await;
        assert_eq!(
            replies[2],
            Reply::Array(vec![Reply::Ok]),
            "gateway availability: WATCH has lingered"
        );
    }

    /// Requires that a new watch is refused if it needs the victim, and starts otherwise.
    async fn check_new_watches(&self, gateway: &InProcess) {
        let refused = in_time("a watch", Events::open(gateway, &self.down, None)).await;
        self.assert_refused(&refused.err());
        let started = in_time("a watch", Events::open(gateway, &self.up, None)).await;
        assert!(started.is_ok(), "gateway availability: a watch gets {:?}", started.err());
    }

    /// Requires that no request waits for the locks or the outcome of the pipeline with `handle`.
    async fn check_transaction_in_doubt(&self, gateway: &InProcess, handle: &str) {
        let read = format!("{}c", self.up);
        let mut redis = Redis::connect(gateway).await;
        let commands = [
            format!("GET {}", self.locked_key(LOCKED_KEYS - 1)),
            format!("SET {read} 1"),
            format!("INCRBYFLOAT {read} 1"),
            format!("KEYS {}*", self.up),
        ];
        for command in commands {
            self.assert_refused(&in_time(&command, redis.call(&command)).await);
        }

        let delete = format!(r#"{{"then":[{{"delete":"{read}"}}]}}"#);
        let requests = [
            (format!("PUT /v1/kv/{read}"), "1"),
            (format!("GET /v1/kv/?prefix={}a", self.up), ""),
            ("POST /v1/txn".to_owned(), &delete),
            (format!("GET /v1/txn/{handle}"), ""),
        ];
        for (line, body) in requests {
            self.assert_refused(&in_time(&line, http(gateway, &line, &[], body)).await);
        }
    }

    /// Requires that the working group serves a pipeline over both groups, the time, and HTTP.
    async fn check_working_group(&self, gateway: &InProcess, redis: &mut Redis) {
        let Self { down, up, .. } = self;
        let commands = [
            format!("SET {up}b 1"),
            format!("SET {down}b 1"),
            format!("INCR {up}b"),
            // The pipeline that is in doubt has only read this key.
            format!("EXISTS {up}c"),
        ];
        let mut replies = in_time("a pipeline", redis.pipeline(&commands)).await;
        self.assert_refused(&replies.remove(1));
        let expected = [Reply::Ok, Reply::Integer(2), Reply::Integer(0)];
        assert_eq!(replies, expected, "gateway availability: a pipeline over both groups fails");

        self.assert_refused(&in_time("FLUSHALL", redis.call("FLUSHALL")).await);

        let get = format!("GET {up}b");
        for commands in [&["TIME"][..], &["MULTI", "TIME", &get, "EXEC"]] {
            let reply = in_time("TIME", redis.pipeline(commands)).await.pop();
            assert!(
                matches!(reply, Some(Reply::Array(_))),
                "gateway availability: TIME gets {reply:?}"
            );
        }

        let line = format!("PUT /v1/kv/{up}b");
        let response = in_time(&line, http(gateway, &line, &[], "1")).await;
        assert_eq!(response.status, 200, "gateway availability: a PUT gets {response:?}");
    }

    /// Requires that `reply` is a refusal which names the victim.
    fn assert_refused(&self, reply: &impl Debug) {
        let text = format!("{reply:?}");
        let cause = format!("{} is down", self.victim);
        assert!(text.contains(&cause), "gateway availability: {text} does not say that {cause}");
    }

    /// Returns one request of each kind that takes a permit, and needs the victim.
    fn requests_that_wait(&self, user: usize) -> [Request; 8] {
        let key = format!("{}{user}", self.down);
        let over_http =
            |line: &str, body: &str| Request::Http { line: line.into(), body: body.into() };
        [
            Request::Redis(format!("GET {key}")),
            Request::Redis(format!("SET {key} 1")),
            Request::Redis(format!("INCRBYFLOAT {key} 1")),
            Request::Redis("DBSIZE".to_owned()),
            over_http(&format!("GET /v1/kv/{key}"), ""),
            over_http(&format!("PUT /v1/kv/{key}"), "1"),
            over_http("GET /v1/kv/", ""),
            over_http("POST /v1/txn", &format!(r#"{{"then":[{{"delete":"{key}"}}]}}"#)),
        ]
    }
}

enum Request {
    Redis(String),
    Http { line: String, body: String },
}

/// Sends `request` again and again, on a connection of its own, and requires it to fail.
async fn repeat(gateway: &InProcess, request: Request) {
    let mut redis = Redis::connect(gateway).await;
    loop {
        sleep(PAUSE).await;
        match &request {
            Request::Redis(command) => {
                let reply = redis.call(command).await;
                let has_failed = reply.is_unavailable() || reply.is_error("UNKNOWN");
                assert!(has_failed, "{command} gets {reply:?}");
            }
            Request::Http { line, body } => {
                let response = http(gateway, line, &[], body).await;
                assert!(matches!(response.status, 503 | 504), "{line} gets {response:?}");
            }
        }
    }
}

/// Waits for the `reply` to `request`, which must come within [`REPLY_TIME`].
pub async fn in_time<T>(request: &str, reply: impl Future<Output = T>) -> T {
    let reply = timeout(REPLY_TIME, reply).await;
    reply.unwrap_or_else(|_| {
        panic!("gateway availability: {request} is not answered in {REPLY_TIME:?}")
    })
}
