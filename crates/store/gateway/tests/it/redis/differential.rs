//! Sends the same random commands to `redis-server` and to a gateway, and compares the replies.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpListener},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use protocol::Rng;
use tokio::{net::TcpStream, time::sleep};

use super::start;
use crate::{
    fixture::{Cluster, TIMEOUT},
    redis_client::Redis,
};

/// The commands of one seed.
const COMMANDS: usize = 2000;
/// The number of keys. The last two hold only numbers that are exact in binary: Redis adds in binary,
/// and the gateway in decimal.
const KEYS: usize = 12;
/// Wrong arguments.
const JUNK: [&str; 8] =
    ["''", "x", "-1", "0", "1.5", "007", "9223372036854775808", "-9223372036854775808"];

/// The forms of the commands. A word in capitals is replaced, and `a|b|` is a choice. `SET` gets no
/// past date, because Redis would go on counting that key in `DBSIZE` for a while.
const FORMS: &str = "\
get KEY
set KEY VALUE
set KEY VALUE nx|xx| get| ex=SECONDS|px=MILLIS|exat=DATE|pxat=DATEMS|keepttl| nx|keepttl|||||||
setnx|getset|append KEY VALUE
setex KEY SECONDS VALUE
psetex KEY MILLIS VALUE
mset|msetnx KEY VALUE KEY=VALUE|
mget|exists|touch|del|unlink KEY KEY|FLOAT| KEY|
getdel|strlen|type|incr|decr|persist|ttl|pttl|expiretime|pexpiretime KEY
incrby|decrby KEY SMALL|9223372036854775807
getex KEY ex=SECONDS|px=MILLIS|exat=DATE|exat=1|pxat=DATEMS|persist|
getrange|substr KEY SMALL SMALL
setrange KEY SMALL VALUE
setbit KEY SMALL|77 0|1
getbit KEY SMALL|77
bitcount KEY SMALL=SMALL|SMALL=SMALL=bit|SMALL=SMALL=byte|
expire=KEY=SECONDS|pexpire=KEY=MILLIS|expireat=KEY=DATE|expireat=KEY=1|pexpireat=KEY=DATEMS nx|xx|gt|lt|| gt|||||
rename|renamenx KEY KEY
copy KEY KEY replace| db=0|db=1||
incrbyfloat FLOAT 0.25|-1.5|2e2|3|inf|.5|abc
set FLOAT 10.50|1e3|-0|abc|12
eval SCRIPT 1 KEY incr|getdel|type
ping|echo|nosuch VALUE|
select 0|0|1
multi|exec|exec|discard|unwatch|watch=KEY|watch=KEY=KEY
multi|exec|watch=KEY";
/// It does not return 2^63, which Redis turns into an integer by an undefined cast.
const SCRIPT: &str = "'local reply = redis.pcall(ARGV[1], KEYS[1])
    return {reply ~= 2^63 and reply, redis.call([[get]], KEYS[1]), 1.5}'";
/// The forms that the gateway refuses in a transaction.
const LISTINGS: &str =
    "keys PATTERN\nscan 0 count 1000 match=PATTERN|type=string|\ndbsize|dbsize|flushdb";

struct Generator {
    rng: Rng,
    keys: Vec<String>,
    /// The number of relative times so far. No two are close, so their order does not depend on clocks.
    times: u64,
    is_in_multi: bool,
}

impl Generator {
    fn pick<'a>(&mut self, items: impl IntoIterator<Item = &'a str>) -> &'a str {
        let items: Vec<_> = items.into_iter().collect();
        self.rng.pick(&items)
    }

    fn command(&mut self) -> String {
        let forms = if !self.is_in_multi && self.rng.chance(30) { LISTINGS } else { FORMS };
        let form = self.pick(forms.lines());
        let choices: Vec<_> = form.split(' ').map(|choice| self.pick(choice.split('|'))).collect();
        let words = choices.into_iter().flat_map(|choice| choice.split('='));
        let mut words: Vec<_> =
            words.filter(|word| !word.is_empty()).map(|word| self.fill(word)).collect();

        // The commands that no arm exempts sometimes get a wrong, a missing or an extra argument.
        match words[0].as_str() {
            "multi" => self.is_in_multi = true,
            "exec" | "discard" => self.is_in_multi = false,
            "watch" | "eval" | "scan" | "incrbyfloat" => {}
            "set" if self.keys[KEYS - 2..].contains(&words[1]) => {}
            _ if self.rng.chance(900) => {}
            _ if words.len() > 2 && self.rng.chance(600) => {
                let at = self.rng.range(2, words.len() as u64) as usize;
                words[at] = self.pick(JUNK).into();
            }
            _ if words.len() > 1 && self.rng.chance(500) => {
                words.pop();
            }
            _ => words.push("x".into()),
        }
        words.join(" ")
    }

    fn fill(&mut self, word: &str) -> String {
        self.times += 1;
        let seconds = 1000 + self.times * 7919 % 100_003 * 1000;
        let date = 4_000_000_000 + self.rng.below(3);
        match word {
            "KEY" => self.keys[self.rng.below(KEYS as u64 - 2) as usize].clone(),
            "FLOAT" => self.keys[KEYS - 1 - self.rng.below(2) as usize].clone(),
            "VALUE" => self.pick("'' 0 1 -5 +5 007 text 9223372036854775806 ü".split(' ')).into(),
            "SMALL" => (self.rng.below(24) as i64 - 8).to_string(),
            "PATTERN" => {
                self.pick("* k? k[0-4]* *[^1] k*1 '\\k*' k[ k[5-1] ?*?*?".split(' ')).into()
            }
            "SECONDS" => seconds.to_string(),
            "MILLIS" => (seconds * 1000).to_string(),
            "DATE" => date.to_string(),
            "DATEMS" => (date * 1000 + 600).to_string(),
            "SCRIPT" => SCRIPT.into(),
            word => word.into(),
        }
    }
}

/// Returns whether two replies are equal, but for the order of a listing and for `slack` in times.
fn agree(command: &str, has_times: bool, replies: [&str; 2], slack: Duration) -> bool {
    let [mut ours, mut theirs] = replies.map(|reply| reply.split(' ').collect::<Vec<_>>());
    if command.starts_with("keys") || command.starts_with("scan") {
        ours.sort_unstable();
        theirs.sort_unstable();
    }
    let time = |item: &str| {
        item.strip_prefix(':')?.parse::<u64>().ok().filter(|number| has_times && *number > 500)
    };
    let slack = if command.starts_with('p') || command == "exec" {
        slack.as_millis() as u64
    } else {
        slack.as_secs()
    };
    let are_close = |a, b| time(a).zip(time(b)).is_some_and(|(a, b)| a.abs_diff(b) <= slack);
    ours.len() == theirs.len()
        && ours.into_iter().zip(theirs).all(|(a, b)| a == b || are_close(a, b))
}

async fn run_seed(seed: u64, keys: Vec<String>, addrs: [SocketAddr; 2]) {
    let mut generator = Generator { rng: Rng::new(seed), keys, times: 0, is_in_multi: false };
    let mut ours = Redis::connect(addrs[0]).await;
    let mut theirs = Redis::connect(addrs[1]).await;
    for redis in [&mut ours, &mut theirs] {
        redis.pipeline(&[&format!("hello {}", 2 + seed % 2), "flushall"]).await;
    }

    let mut history = Vec::new();
    let mut slowest = Duration::ZERO;
    let mut has_times = false;
    while history.len() < COMMANDS {
        let count = if generator.rng.chance(700) { 1 } else { generator.rng.range(2, 20) };
        let commands = (0..count).map(|_| generator.command()).collect::<Vec<_>>();
        let sent_at = Instant::now();
        let (our_replies, their_replies) =
            tokio::join!(ours.pipeline(&commands), theirs.pipeline(&commands));
        slowest = slowest.max(sent_at.elapsed());

        for (command, (ours, theirs)) in commands.iter().zip(our_replies.iter().zip(&their_replies))
        {
            has_times |= command.contains("ttl ") || command.contains("expiretime ");
            history.push(format!("{command} => {ours}"));
            let recent = || history[history.len().saturating_sub(40)..].join("\n");
            let slack = Duration::from_secs(1) + 2 * slowest;
            assert!(
                agree(command, has_times, [ours, theirs], slack),
                "{}\nRedis: {theirs}",
                recent()
            );
            has_times &= ours == "+QUEUED" || (ours.starts_with('-') && command != "exec");
        }
    }
}

/// Returns keys that share no shard with any other key of the test, in databases 0 and 1. Deleting a
/// key fails a `WATCH` of the missing keys of its shard, which Redis would not.
async fn keys_in_own_shards(cluster: &Cluster) -> Vec<String> {
    let map = cluster.client.store().shardkv().latest_map().await.unwrap();
    let shards =
        |key: &str| [&b""[..], b"\xFFd\x01"].map(|db| map.shard_of(&[db, key.as_bytes()].concat()));
    let mut taken: BTreeSet<_> =
        JUNK.iter().flat_map(|junk| shards(junk.trim_matches('\''))).collect();
    let keys = (0..).map(|n| format!("k{n}"));
    keys.filter(|key| shards(key).map(|shard| taken.insert(shard)) == [true; 2])
        .take(KEYS)
        .collect()
}

struct RedisServer(Child);

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn replies_equal_those_of_redis_server() {
    let version = Command::new("redis-server").arg("--version").output();
    if !version.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("v=7.0."))
        || cfg!(not(feature = "scripts"))
    {
        simulator::report_skipped("`redis-server` 7.0 is not installed");
        return;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (cluster, served, _) = runtime.block_on(start());
    // Redis takes port 0 for no port.
    let addr = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut server = Command::new("redis-server");
    server.args(["--bind", "127.0.0.1", "--save", "", "--port", &addr.port().to_string()]);
    let _server =
        RedisServer(server.current_dir(&cluster.dir).stdout(Stdio::null()).spawn().unwrap());
    let keys = runtime.block_on(async {
        let deadline = Instant::now() + TIMEOUT;
        while TcpStream::connect(addr).await.is_err() {
            assert!(Instant::now() < deadline, "redis-server does not listen");
            sleep(Duration::from_millis(10)).await;
        }
        keys_in_own_shards(&cluster).await
    });

    simulator::seeds(4, |seed| {
        runtime.block_on(run_seed(seed, keys.clone(), [served.redis, addr]));
    });
}
