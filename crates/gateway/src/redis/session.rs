//! One connection's commands: who may run them, `MULTI` and `WATCH`, and pipelines.

use std::{collections::VecDeque, mem::take, sync::Arc, time::Instant};

use bytes::{Bytes, BytesMut};
use txn2pc::{MAX_OPERATIONS, MiniTransaction, Op};

use super::{
    client::{Client, Context, no_login},
    command::{Command, value_too_large},
    direct::Batch,
    executor::{Executor, Step, Watched, not_applied},
    glob::Glob,
    listing::{self, Listing, PAGE_KEYS},
    reply::{Reply, err, syntax_error},
    request::{MAX_REQUEST_BYTES, Request, option},
    script,
    table::{self, Kind, Spec},
};
use crate::{
    metrics::{Outcome, Protocol},
    shared::lock,
    users::{MAX_FAILED_LOGINS, Permissions, Role},
};

/// The maximum number of keys that a connection watches. Each is a condition of the transaction.
const MAX_WATCHED: usize = MAX_OPERATIONS / 2;

/// The state of a connection.
pub(super) struct Session {
    context: Arc<Context>,
    client: Client,
    executor: Executor,
    multi: Option<Multi>,
    watched: Watched,
    /// Whether a `WATCH` has failed. A client that has sent on would otherwise commit unguarded.
    is_watch_broken: bool,
    /// The number of requests that run one by one, because their batch was refused.
    unbatched: usize,
    /// Whether the connection ends once its replies are sent.
    pub(super) is_closing: bool,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Multi {
    queued: Vec<(&'static Spec, Vec<Bytes>)>,
    bytes: usize,
    has_error: bool,
}

impl Session {
    pub(super) fn new(context: Arc<Context>, client: Client) -> Self {
        lock(&context.clients).insert(client.id, client.clone());
        let executor = Executor::new(Arc::clone(&context.shared));
        let (multi, watched) = (None, Watched::new());
        Self {
            context,
            client,
            executor,
            multi,
            watched,
            is_watch_broken: false,
            unbatched: 0,
            is_closing: false,
        }
    }

    /// Returns the permissions of the client, or `None` if it must log in.
    pub(super) fn user(&self) -> Option<Arc<Permissions>> {
        self.context.shared.users.permissions(self.client.login.as_deref())
    }

    /// Executes the first request of `pending`, and those after it that can join it.
    pub(super) async fn step(&mut self, pending: &mut VecDeque<Request>, output: &mut BytesMut) {
        let started_at = Instant::now();
        let mut replies = self.run_batch(pending).await;
        if replies.is_empty() {
            self.unbatched = self.unbatched.saturating_sub(1);
            replies.push(self.run_one(&pending[0]).await);
        }
        let elapsed = started_at.elapsed();
        for (name, reply) in replies {
            let request = pending.pop_front().expect("each reply has a request");
            self.client.latest = (name, request.wire_bytes, started_at);
            self.context.shared.metrics.request(Protocol::Redis, name, outcome(&reply), elapsed);
            match self.client.muted_replies {
                0 => reply.encode(self.client.resp, output),
                _ => self.client.muted_replies -= 1,
            }
        }
        self.is_closing |= self.client.failed_logins >= MAX_FAILED_LOGINS;
        self.publish();
    }

    /// Runs the first requests as one minitransaction, and returns their names and replies.
    async fn run_batch(&mut self, pending: &VecDeque<Request>) -> Vec<(&'static str, Reply)> {
        let (mut batch, mut commands) = (Batch::default(), Vec::new());
        let may_batch = pending.len() > 1 && self.unbatched == 0 && self.multi.is_none();
        let Some(user) = self.user().filter(|_| may_batch) else { return Vec::new() };
        for request in pending {
            let Ok(spec @ Spec { kind: Kind::Data, .. }) = admit(request, &user) else { break };
            let command = Command::parse(spec, &request.args, self.client.db);
            if !batch.add(&command) {
                break;
            }
            commands.push((spec.name, command));
        }
        let replies = match self.executor.run_direct(&batch.body).await {
            Ok(Some(results)) => {
                let now = self.executor.time_for(&batch, &results).await;
                batch.replies(commands.iter().map(|(_, it)| it), results, &now)
            }
            Ok(None) => {
                self.unbatched = commands.len();
                Vec::new()
            }
            Err(error) => vec![error; commands.len()],
        };
        commands.iter().map(|(name, _)| *name).zip(replies).collect()
    }

    async fn run_one(&mut self, request: &Request) -> (&'static str, Reply) {
        let name = option(request.args.first().map_or(&[], |name| name));
        // A web page can make a browser send an HTTP request here, with commands in its body.
        self.is_closing |= matches!(&*name, "post" | "host:");
        let no_keys =
            || Arc::new(Permissions { role: Role::Read, prefixes: Vec::new(), scripts: false });
        let needs_no_login = matches!(&*name, "auth" | "hello" | "quit" | "reset");
        let user = self.user().or_else(|| needs_no_login.then(no_keys)).ok_or_else(no_login);
        let admitted = user.and_then(|user| Ok((self.admit_to_multi(request, &user)?, user)));
        let (spec, user) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                self.multi.iter_mut().for_each(|multi| multi.has_error = true);
                self.is_watch_broken |= name == "watch" && request.args.len() > 1;
                return ("unknown", error);
            }
        };
        if spec.kind == Kind::Connection {
            self.client.latest = (spec.name, request.wire_bytes, Instant::now());
            self.publish();
        }
        let result = Box::pin(self.execute(spec, &request.args, user)).await;
        (spec.name, result.unwrap_or_else(|error| error))
    }

    /// Like [`admit`], with the further rules between `MULTI` and `EXEC`.
    fn admit_to_multi(
        &mut self,
        request: &Request,
        user: &Permissions,
    ) -> Result<&'static Spec, Reply> {
        let spec = admit(request, user)?;
        let Some(multi) = self.multi.as_mut().filter(|_| spec.kind != Kind::Control) else {
            return Ok(spec);
        };
        multi.bytes += request.size();
        if multi.bytes > MAX_REQUEST_BYTES {
            return Err(err(format_args!("a transaction may queue {MAX_REQUEST_BYTES} bytes")));
        }
        // Listing is not atomic, and a login could be tried many times at once.
        match spec.kind == Kind::Listing || matches!(spec.name, "auth" | "hello") {
            true => Err(err("Command not allowed inside a transaction")),
            false => Ok(spec),
        }
    }

    async fn execute(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
        user: Arc<Permissions>,
    ) -> Result<Reply, Reply> {
        match (spec.name, &mut self.multi) {
            ("quit", _) => self.is_closing = true,
            ("reset", _) => {
                let Client { id, endpoints, connected_at, failed_logins, .. } = self.client;
                self.client = Client::new(id, endpoints);
                (self.client.connected_at, self.client.failed_logins) =
                    (connected_at, failed_logins);
                self.end_transaction();
                return Ok(Reply::status("RESET"));
            }
            ("multi", None) => self.multi = Some(Multi::default()),
            ("multi", Some(_)) => return Err(err("MULTI calls can not be nested")),
            ("watch", Some(_)) => return Err(err("WATCH inside MULTI is not allowed")),
            ("watch", None) => {
                self.watch(&args[1..]).await.inspect_err(|_| self.is_watch_broken = true)?
            }
            ("exec", None) => return Err(err("EXEC without MULTI")),
            ("exec", Some(_)) => return self.exec(user).await,
            ("discard", None) => return Err(err("DISCARD without MULTI")),
            ("discard", Some(_)) | ("unwatch", None) => drop(self.end_transaction()),
            (_, Some(multi)) => {
                multi.queued.push((spec, args.to_vec()));
                return Ok(Reply::status("QUEUED"));
            }
            (name, None) if spec.kind == Kind::Listing => return self.list(name, args, user).await,
            (_, None) => {
                let step = self.prepare(spec, args, &user).await;
                let replies = self.executor.run(&[step], &Watched::new()).await?;
                return Ok(replies.and_then(|mut all| all.pop()).expect("no key was watched"));
            }
        }
        Ok(Reply::OK)
    }

    /// Returns what remains to do in the store. A command that needs no store is executed now.
    async fn prepare(&mut self, spec: &Spec, args: &[Bytes], user: &Arc<Permissions>) -> Step {
        let reply = match spec.kind {
            Kind::Data => return Step::Command(Command::parse(spec, args, self.client.db)),
            Kind::Script => match self.parse_script(args, Arc::clone(user)).await {
                Ok(call) => return Step::Script(call),
                Err(error) => error,
            },
            _ if spec.name == "script|load" => {
                self.context.scripts.load(&args[2]).await.map_or_else(|error| error, Reply::bulk)
            }
            _ => self.client.execute(spec.name, args, &self.context).unwrap_or_else(|error| error),
        };
        Step::Command(Command::Constant(reply))
    }

    async fn parse_script(
        &mut self,
        args: &[Bytes],
        user: Arc<Permissions>,
    ) -> Result<script::Call, Reply> {
        let listing = self.listing(user).await?;
        self.context.scripts.parse(args, listing, Arc::clone(&self.context.cursors)).await
    }

    async fn exec(&mut self, user: Arc<Permissions>) -> Result<Reply, Reply> {
        let (multi, watched, is_watch_broken) = self.end_transaction();
        if multi.has_error || is_watch_broken {
            let error = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Reply::Error(error.into()));
        }
        if multi.queued.iter().any(|(spec, _)| spec.kind == Kind::Script) {
            // A failure of the store must fail the whole transaction, and not just its script.
            self.executor.client().await?;
        }
        let (before, mut steps, mut bytes) = (self.client.clone(), Vec::new(), 0);
        for (spec, args) in &multi.queued {
            let step = self.prepare(spec, args, &user).await;
            if let Step::Command(Command::Constant(reply)) = &step {
                bytes += reply.size();
            }
            steps.push(step);
            if bytes > MAX_REQUEST_BYTES {
                self.client = before;
                return Err(not_applied(txn2pc::Error::TooLarge));
            }
            tokio::task::coop::consume_budget().await;
        }
        let result = self.executor.run(&steps, &watched).await;
        if !matches!(result, Ok(Some(_))) {
            self.client = before; // Undoes `SELECT`.
        }
        Ok(result?.map_or(Reply::NilArray, Reply::Array))
    }

    fn end_transaction(&mut self) -> (Multi, Watched, bool) {
        let multi = self.multi.take().unwrap_or_default();
        (multi, take(&mut self.watched), take(&mut self.is_watch_broken))
    }

    async fn watch(&mut self, keys: &[Bytes]) -> Result<(), Reply> {
        if self.watched.len() + keys.len() > MAX_WATCHED {
            return Err(err(format_args!("a connection may watch {MAX_WATCHED} keys")));
        }
        let client = self.executor.client().await?;
        // One by one, so that large values need not fit into one reply.
        for key in keys {
            let key = self.client.db.stored_key(key)?;
            let reads = client.get_many(vec![key.clone()]).await.map_err(not_applied)?;
            self.watched.entry(key).or_insert(reads[0].version);
        }
        Ok(())
    }

    async fn listing(&mut self, user: Arc<Permissions>) -> Result<Listing, Reply> {
        let store = self.executor.store().await?.clone();
        Ok(Listing { store, user, db: Some(self.client.db) })
    }

    async fn list(
        &mut self,
        name: &str,
        args: &[Bytes],
        user: Arc<Permissions>,
    ) -> Result<Reply, Reply> {
        let listing = self.listing(user).await?;
        match (name, &args[1..]) {
            ("flushdb" | "flushall", [mode]) if !matches!(&*option(mode), "sync" | "async") => {
                Err(syntax_error())
            }
            ("flushdb" | "flushall", [_, _, ..]) => Err(syntax_error()),
            ("flushdb", _) => self.flush(&listing).await,
            ("flushall", _) => self.flush(&Listing { db: None, ..listing }).await,
            _ => listing.read(name, args, &self.context.cursors).await.map_err(listing_failure),
        }
    }

    async fn flush(&mut self, listing: &Listing) -> Result<Reply, Reply> {
        let unfinished =
            || Reply::Error("UNKNOWN only some keys may have been deleted: repeat it".into());
        let mut pages = listing.pages(Glob::default())?;
        while let Some(keys) = pages.next(PAGE_KEYS).await.map_err(|_| unfinished())? {
            let ops = keys.into_iter().map(|key| (key, Op::Delete)).collect();
            let body = MiniTransaction { compares: Vec::new(), ops };
            self.executor.run_direct(&body).await.ok().flatten().ok_or_else(unfinished)?;
        }
        Ok(Reply::OK)
    }

    fn publish(&self) {
        lock(&self.context.clients).insert(self.client.id, self.client.clone());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        lock(&self.context.clients).remove(&self.client.id);
    }
}

/// Returns the command that `request` calls, if `user` may.
fn admit(request: &Request, user: &Permissions) -> Result<&'static Spec, Reply> {
    match request.is_too_large {
        true if request.size() > MAX_REQUEST_BYTES => Err(err(format_args!(
            "a command may have {} MiB, and a value {} MiB",
            MAX_REQUEST_BYTES >> 20,
            datastore::MAX_VALUE >> 20
        ))),
        true => Err(value_too_large()),
        false => table::lookup(&request.args, user),
    }
}

fn listing_failure(error: listing::Error) -> Reply {
    match error {
        listing::Error::Refused(reply) => reply,
        listing::Error::Store(error) => not_applied(error.into()),
    }
}

fn outcome(reply: &Reply) -> Outcome {
    let Reply::Error(error) = reply else { return Outcome::Ok };
    match error.split(' ').next() {
        Some("UNKNOWN") => Outcome::Unknown,
        Some("TRYAGAIN" | "OOM") => Outcome::Unavailable,
        _ => Outcome::Refused,
    }
}
