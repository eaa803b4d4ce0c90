//! What each client does: operations on single keys, bank transfers, and keys that expire.
//!
//! Like the users of a gateway, callers share a client, ask for too much, and stop waiting.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use cluster::{Bytes, Client, Error, Expect, Expiry, Txn, Version, txn2pc};
use futures_util::future::join_all;
use history_checker::{Completion, Invocation, ReturnValue};
use layer_simulations::history::{
    History, OperationMix, OperationResult, assert_appended_once, assert_linearizable,
    count_acknowledged,
};
use protocol::Rng;
use tokio::time::{sleep, timeout};
use virtual_time::{event_log::trace, now};

use crate::gateway::Lists;

const MIX: OperationMix = OperationMix { keys: 12, read_rate: 350, ..OperationMix::DEFAULT };
const ACCOUNTS: u64 = 8;
const ANY_BALANCE: (i64, i64) = (i64::MIN, i64::MAX);
/// How long an operation is retried.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two operations of a client.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The longest time after which a caller drops a future, or commits what it has read. It is about as long
/// as a transaction takes.
const MAX_CALLER_DELAY: Duration = Duration::from_millis(80);
/// Two such values are too large for one group, and four for any transaction.
static LARGE_VALUE: &[u8] = &[0; txn2pc::MAX_BYTES_PER_GROUP * 3 / 5];
/// The lifetime of a key that expires.
const TTL: Duration = Duration::from_secs(20);
/// How much earlier than its deadline a key may go. A group's time lags by the delay of its readings.
const CLOCK_SLACK: Duration = Duration::from_secs(5);

pub struct Workload {
    epoch: RefCell<Rc<Epoch>>,
    rng: RefCell<Rng>,
    /// The acknowledged operations in all checked histories.
    pub acknowledged: Cell<u64>,
    /// The operations of unknown outcome in all checked histories.
    pub unknown: Cell<u64>,
    /// The committed transactions in all checked histories of the gateways' users.
    pub gateway_commits: Cell<u64>,
}

/// The time between two losses of data. Each has its own keys, and is checked alone.
#[derive(Default)]
struct Epoch {
    number: u64,
    is_checked: Cell<bool>,
    history: RefCell<History>,
    lists: Rc<Lists>,
    acknowledged_transfers: Cell<i64>,
    /// The transfers that were begun and have not failed.
    begun_transfers: Cell<i64>,
    expiring: RefCell<Vec<ExpiringKey>>,
}

struct ExpiringKey {
    key: Bytes,
    /// The time just before the key was written.
    written_at: Duration,
}

impl Workload {
    pub fn new(rng: Rng) -> Self {
        Self {
            epoch: Epoch::new(0).into(),
            rng: rng.into(),
            acknowledged: Cell::default(),
            unknown: Cell::default(),
            gateway_commits: Cell::default(),
        }
    }

    /// Returns the history in which the users of gateways record their next requests.
    pub fn lists(&self) -> Rc<Lists> {
        Rc::clone(&self.epoch().lists)
    }

    fn epoch(&self) -> Rc<Epoch> {
        self.epoch.borrow().clone()
    }

    /// Works with `client` until it is dropped.
    pub async fn run(&self, client: Client) {
        let client = client.with_timeout(TIMEOUT);
        let mut rng = Rng::new(self.rng.borrow_mut().next_u64());

        loop {
            let epoch = self.epoch();
            let id = epoch.history.borrow_mut().add_client();
            while Rc::ptr_eq(&epoch, &self.epoch()) {
                match rng.below(10) {
                    0..5 => {
                        let action = epoch.history.borrow().random_action(id, &MIX, &mut rng);
                        let _ = epoch.execute(id, &client, action).await;
                    }
                    5..7 => {
                        let _ = epoch.transfer(&client, &mut rng).await;
                    }
                    7 => self.run_concurrently(&client, 2).await,
                    8 => {
                        let _ = epoch.audit(&client).await;
                    }
                    _ => epoch.try_expiry(&client, &mut rng).await,
                }
                sleep(rng.between(Duration::ZERO, MAX_PAUSE)).await;
            }
        }
    }

    /// Makes `count` calls at once with `client`. Some are refused for their size, and some are dropped.
    pub async fn run_concurrently(&self, client: &Client, count: usize) {
        let epoch = self.epoch();
        let client = &client.clone().with_timeout(TIMEOUT);

        let call = async |_| {
            let rng = &mut Rng::new(self.rng.borrow_mut().next_u64());
            let delay = rng.between(Duration::ZERO, MAX_CALLER_DELAY);
            match rng.below(8) {
                0..2 => epoch.exceed_size_limit(client, delay, rng).await,
                // A dropped transfer stays counted as begun, like one whose outcome is unknown.
                2..4 => {
                    let _ = timeout(delay, epoch.transfer(client, rng)).await;
                }
                4 => {
                    let _ = timeout(delay / 8, client.put(scratch_key(rng), "value")).await;
                }
                _ => {
                    let _ = epoch.transfer(client, rng).await;
                }
            }
        };

        join_all((0..count).map(call)).await;
    }

    /// Returns the keys that transactions write.
    pub fn accounts(&self) -> Vec<Bytes> {
        self.epoch().accounts().collect()
    }

    /// Tries a transaction that writes all accounts, and changes no balance.
    pub async fn touch_accounts(&self, client: &Client) {
        let body = |txn: Txn| async move {
            for key in self.accounts() {
                txn.add(key, 0, ANY_BALANCE);
            }
            Ok(())
        };
        drop(client.transaction(body).await);
    }

    /// Makes a transfer, a write and a read with `client`.
    pub async fn try_client(&self, client: &Client) -> Result<(), Error> {
        let epoch = self.epoch();
        let mut rng = Rng::new(self.rng.borrow_mut().next_u64());
        epoch.transfer(client, &mut rng).await?;
        client.put(scratch_key(&mut rng), "value").await?;
        epoch.audit(client).await
    }

    /// Reads each key with `client`, and checks that the history has lost and repeated nothing.
    pub async fn check(&self, client: &Client) -> Result<(), Error> {
        let epoch = self.epoch();
        let id = epoch.history.borrow_mut().add_client();
        let before = now().as_nanos() as u64;
        for key in 0..MIX.keys {
            epoch.execute(id, client, Invocation::Get { key: OperationMix::key(key) }).await?;
        }
        epoch.audit(client).await?;
        epoch.lists.read_and_check(client).await?;

        let history = epoch.history.borrow();
        let mut operations = history.operations();
        assert_linearizable(&operations);

        // The reads may lack what was acknowledged meanwhile.
        for operation in &mut operations {
            let is_late = operation.return_time.is_some_and(|time| time >= before);
            if is_late && matches!(operation.outcome, Completion::Ok(_)) {
                operation.outcome = Completion::Unknown;
                operation.return_time = None;
            }
        }
        let values = &history.clients[id].last_values;
        assert_appended_once(&operations, &|key| values[key].clone().map(Into::into));
        Ok(())
    }

    /// Ends the checked history, because acknowledged writes are about to be lost or the run is over.
    pub fn end_history(&self) {
        let epoch = self.epoch();
        if epoch.is_checked.replace(false) {
            let operations = epoch.history.borrow().operations();
            assert_linearizable(&operations);
            let unknown =
                operations.iter().filter(|operation| operation.return_time.is_none()).count();
            self.acknowledged.update(|sum| sum + count_acknowledged(&operations));
            self.unknown.update(|sum| sum + unknown as u64);
            self.gateway_commits.update(|sum| sum + epoch.lists.finish());
        }
    }

    /// Begins a new history, if the last one has ended.
    pub fn resume_history(&self) {
        if !self.epoch().is_checked.get() {
            self.epoch.replace(Epoch::new(self.epoch().number + 1));
        }
    }
}

impl Epoch {
    fn new(number: u64) -> Rc<Self> {
        let lists = Rc::new(Lists::new(number));
        Rc::new(Self { number, is_checked: true.into(), lists, ..Self::default() })
    }

    fn key(&self, name: impl AsRef<[u8]>) -> Bytes {
        [format!("{}/", self.number).as_bytes(), name.as_ref()].concat().into()
    }

    fn accounts(&self) -> impl Iterator<Item = Bytes> {
        (0..ACCOUNTS).map(|account| self.key(format!("account {account}")))
    }

    /// Performs and records an operation on one key.
    async fn execute(&self, id: usize, client: &Client, action: Invocation) -> Result<(), Error> {
        trace(&format!("client {id} begins {action:?}"));
        self.history.borrow_mut().begin(id, now().as_nanos() as u64, action.clone());
        let result = self.perform(client, action).await;

        let outcome = match &result {
            Ok((value, version)) => OperationResult {
                outcome: Completion::Ok(value.clone()),
                version: version.map(|version| version.0),
            },
            Err(error) if error.is_outcome_unknown() => OperationResult::UNKNOWN,
            Err(_) => OperationResult::FAILED,
        };
        trace(&format!("client {id} ends with {:?}", result.as_ref().map(|(_, version)| version)));
        self.history.borrow_mut().end(id, now().as_nanos() as u64, outcome);
        result.map(drop)
    }

    async fn perform(
        &self,
        client: &Client,
        action: Invocation,
    ) -> Result<(ReturnValue, Option<Version>), Error> {
        let written = |version| (ReturnValue::Done, Some(version));
        Ok(match action {
            Invocation::Get { key } => {
                let (value, version) = client.get_versioned(self.key(key)).await?.unzip();
                (ReturnValue::Value(value.map(Vec::from)), version)
            }
            Invocation::Put { key, value } => written(client.put(self.key(key), value).await?),
            Invocation::Append { key, value } => {
                written(client.append(self.key(key), value).await?)
            }
            Invocation::Delete { key } => {
                client.delete(self.key(key)).await?;
                (ReturnValue::Done, None)
            }
            Invocation::Cas { key, expect, value } => {
                let expect = expect.map_or(Expect::Absent, |value| Expect::Value(value.into()));
                let version = client.cas(self.key(key), expect, value).await?;
                (ReturnValue::Swapped(version.is_some()), version)
            }
            Invocation::Txn { .. } => unreachable!("the mix has no transactions"),
        })
    }

    /// Moves money between two accounts, and counts that in the same transaction. All balances start at 0.
    async fn transfer(&self, client: &Client, rng: &mut Rng) -> Result<(), Error> {
        let accounts: Vec<_> = self.accounts().collect();
        let from = &accounts[rng.below(ACCOUNTS) as usize];
        let to = &accounts[rng.below(ACCOUNTS) as usize];
        let should_lock = rng.chance(500);
        let body = |txn: Txn| async move {
            let balance = number(if should_lock {
                txn.get_for_update(from.clone()).await?
            } else {
                txn.get(from.clone()).await?
            });
            txn.put(from.clone(), (balance - 7).to_string());
            txn.add(to.clone(), 7, ANY_BALANCE);
            txn.add(self.key("transfers"), 1, ANY_BALANCE);
            Ok(())
        };

        self.begun_transfers.update(|count| count + 1);
        let result = client.transaction(body).await;
        match &result {
            Ok(()) => self.acknowledged_transfers.update(|count| count + 1),
            Err(error) if error.is_outcome_unknown() => {}
            Err(_) => self.begun_transfers.update(|count| count - 1),
        }
        result
    }

    /// Locks a key, and after `delay` commits too much. The audit notices if the small part is applied.
    async fn exceed_size_limit(&self, client: &Client, delay: Duration, rng: &mut Rng) {
        let account = &self.accounts().nth(rng.below(ACCOUNTS) as usize).expect("an account");
        let key = &scratch_key(rng);
        let values = 2 + rng.below(3);
        let body = |txn: Txn| async move {
            txn.get_for_update(key.clone()).await?;
            sleep(delay).await;
            // The hash tag puts all large values into one group.
            for index in 0..values {
                txn.put(format!("{{{key}}}{index}"), LARGE_VALUE);
            }
            txn.add(account.clone(), 1, ANY_BALANCE);
            Ok(())
        };
        let error = client.transaction(body).await.expect_err("the transaction is too large");
        trace(&format!("a large transaction ends with {error:?}"));
    }

    /// Checks that the balances add up to 0, and that each transfer has counted once.
    async fn audit(&self, client: &Client) -> Result<(), Error> {
        let least = self.acknowledged_transfers.get();
        let values =
            client.get_many([self.key("transfers")].into_iter().chain(self.accounts())).await?;
        let numbers = values.into_iter().map(number).collect::<Vec<_>>();
        let most = self.begun_transfers.get();

        if self.is_checked.get() {
            assert_eq!(
                numbers[1..].iter().sum::<i64>(),
                0,
                "the total of the accounts has changed"
            );
            let count = numbers[0];
            assert!(
                (least..=most).contains(&count),
                "{count} transfers have counted, not {least} to {most}"
            );
        }
        Ok(())
    }

    /// Checks that the last key with a deadline has not gone early, and writes another.
    async fn try_expiry(&self, client: &Client, rng: &mut Rng) {
        let last = self.expiring.borrow_mut().pop();
        if let Some(ExpiringKey { key, written_at }) = last
            && let Ok(None) = client.get(key).await
        {
            let age = now() - written_at;
            assert!(
                age + CLOCK_SLACK >= TTL || !self.is_checked.get(),
                "a key has expired after {age:?} of {TTL:?}"
            );
        }

        let key = self.key(format!("expiring {}", rng.next_u64()));
        let written_at = now();
        if client.put_expiring(key.clone(), "value", Expiry::In(TTL)).await.is_ok() {
            self.expiring.borrow_mut().push(ExpiringKey { key, written_at });
        }
    }
}

fn scratch_key(rng: &mut Rng) -> String {
    format!("scratch {}", rng.below(16))
}

fn number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |bytes| str::from_utf8(&bytes).unwrap().parse().unwrap())
}
