//! Random users of Redis and HTTP, who record each request in the [history](super::history).
//!
//! They work at two gateways, and all begin their requests at about the same moments. So commands at
//! one gateway share a commit, and those at different gateways conflict and run again.

use std::{ops::Range, rc::Rc, time::Duration};

use futures_util::future::{join, join_all};
use gateway::{InProcess, users::Users};
use net::Addr;
use protocol::Rng;
use serde_json::{Value, json};
use tokio::{
    task::{JoinHandle, spawn_local},
    time::sleep,
};

use super::{
    ROOMY_LIMITS, expect_soon,
    history::{Lists, Outcome, Step},
    wire::{Redis, Reply, Response, http},
};
use virtual_hardware::{Fault, Hardware};
use virtual_time::{event_log::tell, now};

use crate::{workload::Workload, world::World};

const USERS_PER_GATEWAY: usize = 3;
/// The time between two moments at which the users begin their requests.
const ROUND: Duration = Duration::from_millis(1000);
/// The most that a user is late for a round. It is about as long as a transaction takes.
const MAX_LATENESS: Duration = Duration::from_millis(30);
/// The longest time between two faults of a gateway's links.
const MAX_CALM: Duration = Duration::from_secs(12);
/// The range of the length of such a fault. Most outlast the 5 s for which a request is retried.
const ISOLATION: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(8);
/// The pause of a user whose connection was closed.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Two gateways with their users, who work until this is dropped.
pub struct RandomUsers {
    /// The nodes that the gateways were given.
    addrs: Vec<Addr>,
    task: JoinHandle<()>,
}

impl Drop for RandomUsers {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl World {
    /// Starts two gateways and their users. The store must be healthy.
    pub async fn random_users(&self) -> RandomUsers {
        let hosts = ["a", "b"].map(|name| format!("gateway{}{name}", self.hardware.names().len()));
        let start = |host: &String| self.start_gateway(host, Users::everybody(), ROOMY_LIMITS);
        let gateways = hosts.each_ref().map(start);
        // A gateway that connects later could find a second cluster, which some acts found.
        for gateway in &gateways {
            expect_soon(&mut Redis::connect(gateway).await, "GET unused", Reply::Nil).await;
        }

        let workload = Rc::clone(&self.workload);
        let hardware = Rc::clone(&self.hardware);
        let mut rng = self.rng();
        let task = spawn_local(async move {
            let mut users = Vec::new();
            for gateway in gateways.iter().cycle().take(USERS_PER_GATEWAY * gateways.len()) {
                let redis = Redis::connect(gateway).await;
                let user = User { gateway, redis, rng: Rng::new(rng.next_u64()) };
                users.push(user.run(&workload));
            }
            join(join_all(users), isolate_at_times(&hardware, &hosts, rng)).await;
        });
        RandomUsers { addrs: self.addrs(), task }
    }

    /// Replaces the gateways of `users` if they know no present address.
    pub async fn keep_users_connected(&self, users: &mut RandomUsers) {
        if !users.addrs.iter().any(|addr| self.addrs().contains(addr)) {
            *users = self.random_users().await;
        }
    }
}

/// Keeps cutting one of `hosts` off for a while, in the middle of its users' requests.
async fn isolate_at_times(hardware: &Hardware, hosts: &[String], mut rng: Rng) {
    loop {
        sleep(rng.between(Duration::ZERO, MAX_CALM)).await;
        wait_for_round(&mut rng).await;
        let host = &hosts[rng.below(hosts.len() as u64) as usize];
        tell(&format!("fault: Isolation of {host}"));
        let time = rng.between(ISOLATION.start, ISOLATION.end);
        hardware.during(&[Fault::Isolation { machine: host.clone() }], sleep(time)).await;
        tell(&format!("end of Isolation of {host}"));
    }
}

async fn wait_for_round(rng: &mut Rng) {
    let elapsed = Duration::from_millis((now().as_millis() % ROUND.as_millis()) as u64);
    sleep(ROUND - elapsed + rng.between(Duration::ZERO, MAX_LATENESS)).await;
}

struct User<'a> {
    gateway: &'a InProcess,
    redis: Redis,
    rng: Rng,
}

/// One transaction of a pipeline: a command, or a `MULTI` block.
struct Block {
    /// The transaction's index in the history.
    index: usize,
    steps: Vec<Step>,
    /// The position in the pipeline of the command whose reply has the outcome.
    last_command: usize,
}

impl User<'_> {
    async fn run(mut self, workload: &Workload) {
        loop {
            // A request right after a reply shows whether that reply came too early.
            if self.rng.chance(600) {
                wait_for_round(&mut self.rng).await;
            }
            let lists = workload.lists();
            match self.rng.below(10) {
                0..5 => self.pipeline(&lists).await,
                5..8 => self.watch_and_write(&lists).await,
                8 => self.http_transaction(&lists).await,
                _ => self.http_put_if_unchanged(&lists).await,
            }
        }
    }

    /// Sends `commands`, and returns a reply for each. Connects again if the gateway has closed the
    /// connection, as it does after a long time without any group.
    ///
    /// A command without a reply counts as not applied, so the history fails if it was.
    async fn send(&mut self, commands: &[impl AsRef<str>]) -> Vec<Reply> {
        let mut replies = self.redis.pipeline_until_closed(commands).await;
        if replies.len() < commands.len() {
            let unanswered = Reply::Error("TRYAGAIN not applied: there was no reply".to_owned());
            replies.resize(commands.len(), unanswered);
            sleep(RECONNECT_DELAY).await;
            self.redis = Redis::connect(self.gateway).await;
        }
        replies
    }

    /// Draws between one and `most` steps.
    fn random_steps(&mut self, lists: &Lists, most: u64) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..=self.rng.below(most) {
            let key = lists.random_key(&mut self.rng);
            steps.push(if self.rng.chance(500) {
                Step::Read { key, list: None }
            } else {
                Step::Append { key, element: lists.new_element() }
            });
        }
        steps
    }

    /// Sends up to three commands or `MULTI` blocks at once. Each is a transaction of the history.
    async fn pipeline(&mut self, lists: &Lists) {
        // `GETEX` has no direct form, so the whole pipeline then waits in a queue.
        let is_general = self.rng.chance(600);
        let command = |step: &Step| match step {
            Step::Read { key, .. } if is_general => format!("GETEX {key} PERSIST"),
            Step::Read { key, .. } => format!("GET {key}"),
            Step::Append { key, element } => format!("APPEND {key} {element}"),
        };

        let mut commands = Vec::new();
        let mut blocks = Vec::new();
        for _ in 0..=self.rng.below(3) {
            let steps = self.random_steps(lists, 3);
            if let [step] = &steps[..] {
                commands.push(command(step));
            } else {
                commands.push("MULTI".to_owned());
                commands.extend(steps.iter().map(command));
                commands.push("EXEC".to_owned());
            }
            blocks.push(Block {
                index: lists.begin(&steps),
                steps,
                last_command: commands.len() - 1,
            });
        }

        let replies = self.send(&commands).await;
        let mut committed = Vec::new();
        for Block { index, mut steps, last_command } in blocks {
            let reply = &replies[last_command];
            let outcome = redis_outcome(reply);
            if outcome == Outcome::Committed {
                let results = match reply {
                    Reply::Array(results) => &results[..],
                    result => std::slice::from_ref(result),
                };
                for (step, result) in steps.iter_mut().zip(results) {
                    if let Step::Read { list, .. } = step {
                        *list = redis_list(result);
                    }
                }
                committed.extend(steps.clone());
            }
            lists.end(index, outcome, &steps);
        }
        lists.check_order(&committed);
    }

    /// Reads a list under `WATCH`, and then overwrites it with a longer one, or appends to any list.
    /// Only the `WATCH` makes these two requests one transaction.
    async fn watch_and_write(&mut self, lists: &Lists) {
        let watched = lists.random_key(&mut self.rng);
        // This user is careless, and goes on whatever `WATCH` replies.
        let replies = self.send(&[format!("WATCH {watched}"), format!("GET {watched}")]).await;
        let Some(list) = redis_list(&replies[1]) else {
            self.send(&["UNWATCH"]).await;
            return;
        };
        sleep(self.rng.between(Duration::ZERO, MAX_LATENESS)).await;

        let key = lists.random_key(&mut self.rng);
        let element = lists.new_element();
        let mut commands = vec!["MULTI".to_owned()];
        if key == watched {
            commands.push(format!("SET {key} {list}{element}"));
        } else {
            commands.push(format!("APPEND {key} {element}"));
        }
        // This makes the block run in the general form, which checks the versions by itself.
        if self.rng.chance(500) {
            commands.push(format!("PERSIST {key}"));
        }
        commands.push("EXEC".to_owned());

        let steps = [Step::Read { key: watched, list: Some(list) }, Step::Append { key, element }];
        let index = lists.begin(&steps);
        let outcome = match self.send(&commands).await.pop().expect("EXEC has a reply") {
            Reply::Nil => Outcome::NotApplied,
            reply => redis_outcome(&reply),
        };
        lists.end(index, outcome, &steps);
    }

    /// Runs a transaction over HTTP. After a timeout, it asks the gateway to settle the outcome.
    async fn http_transaction(&mut self, lists: &Lists) {
        let mut steps = self.random_steps(lists, 3);
        let describe = |step: &Step| match step {
            Step::Read { key, .. } => json!({"get": key}),
            Step::Append { key, element } => json!({"append": key, "value": element}),
        };
        let body = json!({"then": steps.iter().map(describe).collect::<Value>()});
        let index = lists.begin(&steps);
        let response = http(self.gateway, "POST /v1/txn", &[], &body.to_string()).await;

        let mut outcome = http_outcome(&response);
        let reply = response.json();
        for (position, step) in steps.iter_mut().enumerate() {
            if let Step::Read { list, .. } = step {
                let value = reply["results"][position].get("value");
                *list = value.map(|value| value.as_str().unwrap_or_default().to_owned());
            }
        }
        if let Some(path) = reply["outcome"].as_str() {
            let settled = http(self.gateway, &format!("POST {path}"), &[], "").await;
            outcome = match settled.json()["status"].as_str() {
                Some("committed") => Outcome::Committed,
                Some("aborted") => Outcome::NotApplied,
                _ => Outcome::Unknown,
            };
        }
        lists.end(index, outcome, &steps);
    }

    /// Reads a list over HTTP, and overwrites it with a longer one if its version is the same.
    async fn http_put_if_unchanged(&mut self, lists: &Lists) {
        let key = lists.random_key(&mut self.rng);
        let index = lists.begin(&[]);
        let read = http(self.gateway, &format!("GET /v1/kv/{key}"), &[], "").await;
        let (list, condition) = match (read.status, read.etag) {
            (200, Some(etag)) => (read.body, format!("If-Match: {etag}")),
            (404, _) => (String::new(), "If-None-Match: *".to_owned()),
            _ => return,
        };
        let mut steps = vec![Step::Read { key: key.clone(), list: Some(list.clone()) }];
        lists.end(index, Outcome::Committed, &steps);

        let line = format!("PUT /v1/kv/{key}");
        let element = lists.new_element();
        let value = format!("{list}{element}");
        steps.push(Step::Append { key, element });
        let index = lists.begin(&steps);
        let response = http(self.gateway, &line, &[&condition], &value).await;
        lists.end(index, http_outcome(&response), &steps);
    }
}

/// Returns what the manual says that the reply of a command or of `EXEC` means.
fn redis_outcome(reply: &Reply) -> Outcome {
    if reply.is_unavailable() || reply.is_error("OOM not applied") {
        Outcome::NotApplied
    } else if reply.is_error("UNKNOWN may have been applied") {
        Outcome::Unknown
    } else {
        let is_applied = !reply.is_error("") || reply.is_error("UNKNOWN applied");
        assert!(is_applied, "a valid request gets {reply:?}");
        Outcome::Committed
    }
}

/// Returns the list that a read has got, unless it has got an error.
fn redis_list(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Text(list) => Some(list.clone()),
        Reply::Nil => Some(String::new()),
        _ => None,
    }
}

fn http_outcome(response: &Response) -> Outcome {
    match response.status {
        200 => Outcome::Committed,
        412 | 503 => Outcome::NotApplied,
        504 => Outcome::Unknown,
        _ => panic!("a valid request gets {response:?}"),
    }
}
