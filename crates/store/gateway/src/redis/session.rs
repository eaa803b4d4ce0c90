//! One connection's commands: who may run them, `MULTI` and `WATCH`, and pipelines.

use std::{collections::VecDeque, mem::take, sync::Arc, time::Instant};

use bytes::{Bytes, BytesMut};
use txn2pc::{MAX_OPERATIONS, MiniTransaction, Op, OpResult};

use super::{
    client::{Client, Context, no_login},
    command::{Command, value_too_large},
    database::Database,
    executor::{Executor, not_applied},
    glob::Glob,
    listing::{self, Listing, PAGE_KEYS},
    queue::{Block, Job, Step, Watched},
    reply::{Reply, err, syntax_error},
    request::{ARGUMENT_MEMORY, MAX_REQUEST_BYTES, Request, option},
    script,
    table::{self, Kind, Spec},
};
use crate::{
    budget::{Account, Charge},
    metrics::{Outcome, Protocol},
    mutex::lock,
    users::{MAX_FAILED_LOGINS, Permissions, Role},
};

/// The most pipelined requests that run as one transaction.
pub(super) const MAX_BATCH: usize = 64;
/// The maximum number of keys that a connection watches. Each is a condition of the transaction.
const MAX_WATCHED: usize = MAX_OPERATIONS / 2;

/// The state of a connection.
pub(super) struct Session {
    context: Arc<Context>,
    client: Client,
    executor: Executor,
    multi: Option<Multi>,
    watch: Watch,
    /// The most blocks in the next job. It shrinks while the store takes only a part of each.
    max_blocks: usize,
    /// The memory of the replies that are made before their block runs, such as that of `INFO`.
    early_replies: Charge,
    /// Whether the connection ends once its replies are sent.
    pub(super) is_closing: bool,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Multi {
    queued: Vec<(&'static Spec, Vec<Bytes>)>,
    /// The sums of [`Request::size`] and [`Request::memory`].
    bytes: usize,
    memory: usize,
    has_error: bool,
}

/// The effect of `WATCH`.
#[derive(Default)]
struct Watch {
    keys: Watched,
    /// The memory of `keys`, in bytes.
    memory: usize,
    /// The reply of `EXEC` if a `WATCH` has not read its keys. The block would commit unguarded.
    refusal: Option<Reply>,
}

impl Session {
    pub(super) fn new(context: Arc<Context>, client: Client, account: Arc<Account>) -> Self {
        lock(&context.clients).insert(client.id, client.clone());
        let early_replies = account.charge(0);
        let executor = Executor::new(Arc::clone(&context), account);
        let (multi, watch) = Default::default();
        Self {
            context,
            client,
            executor,
            multi,
            watch,
            max_blocks: MAX_BATCH,
            early_replies,
            is_closing: false,
        }
    }

    /// Returns the memory of the queued commands and the watched keys, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.multi.as_ref().map_or(0, |multi| multi.memory) + self.watch.memory
    }

    /// Returns the name of the client's user, or `None` if it must log in.
    pub(super) fn user_name(&self) -> Option<&str> {
        self.context.shared.users.name(self.client.login.as_deref())
    }

    /// Returns the permissions of the client, or `None` if it must log in.
    fn user(&self) -> Option<Arc<Permissions>> {
        self.context.shared.users.permissions(self.client.login.as_deref())
    }

    /// Executes the first request of `pending`, and those after it that can join it.
    pub(super) async fn step(&mut self, pending: &mut VecDeque<Request>, output: &mut BytesMut) {
        let started_at = Instant::now();
        let mut replies = self.run_batch(pending.make_contiguous()).await;
        if replies.is_empty() {
            replies.push(self.run_one(&pending[0]).await);
        }
        self.early_replies.set(0);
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

    /// Runs the first requests as one transaction, as far as they are commands on keys, scripts, or
    /// whole `MULTI` blocks of these. Returns the names and replies of those that have run, if any.
    async fn run_batch(&mut self, mut pending: &[Request]) -> Vec<(&'static str, Reply)> {
        let Some(user) = self.user().filter(|_| self.multi.is_none()) else { return Vec::new() };
        let mut job = Job::default();
        let mut blocks = Vec::new();
        while blocks.len() < self.max_blocks
            && let Some(specs) = self.first_block(pending, &user)
        {
            let requests = pending.split_off(..specs.len()).expect("the block is pending");
            let commands =
                specs.iter().zip(requests).filter(|(spec, _)| spec.kind != Kind::Control);
            let commands: Vec<_> = commands.map(|(spec, request)| (*spec, &request.args)).collect();
            match self.prepare_block(&commands, &user).await {
                Ok(block) => job.blocks.push(block),
                Err(error) => {
                    blocks.push(specs);
                    return blocks.iter().flat_map(|it| block_replies(it, error.clone())).collect();
                }
            }
            job.bytes += requests.iter().map(Request::size).sum::<usize>();
            blocks.push(specs);
        }
        let replies = self.executor.run(job).await;
        self.max_blocks = if replies.len() < blocks.len() {
            replies.len().max(1)
        } else {
            self.max_blocks.max(2 * replies.len())
        };
        blocks.iter().zip(replies).flat_map(|(specs, reply)| block_replies(specs, reply)).collect()
    }

    /// Returns the commands of the block with which `requests` begin, if it can join a batch.
    fn first_block(&self, requests: &[Request], user: &Permissions) -> Option<Vec<&'static Spec>> {
        let is_watching = self.watch.refusal.is_some() || !self.watch.keys.is_empty();
        let mut specs = Vec::new();
        for request in requests {
            let spec = admit(request, user).ok()?;
            specs.push(spec);
            match (spec.kind, spec.name, specs.len()) {
                (Kind::Data | Kind::Script, _, 1) | (_, "exec", 2..) => return Some(specs),
                (Kind::Data | Kind::Script, ..) => {}
                (_, "multi", 1) if !is_watching => {}
                _ => break,
            }
        }
        None
    }

    async fn run_one(&mut self, request: &Request) -> (&'static str, Reply) {
        let name = option(request.args.first().map_or(&[], |name| name));
        let no_keys =
            || Arc::new(Permissions { role: Role::Read, prefixes: Vec::new(), scripts: false });
        let needs_no_login = matches!(&*name, "auth" | "hello" | "quit" | "reset");
        let user = self.user().or_else(|| needs_no_login.then(no_keys)).ok_or_else(no_login);
        let admitted = user.and_then(|user| Ok((self.admit_to_multi(request, &user)?, user)));
        let (spec, user) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => {
                for multi in &mut self.multi {
                    multi.has_error = true;
                }
                // A request that is too large has lost its arguments.
                let names_keys = request.args.len() > 1 || request.is_too_large;
                if name == "watch" && names_keys {
                    self.watch.refusal = Some(exec_abort());
                }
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
        multi.memory += request.memory();
        // Listing is not atomic, and a login could be tried many times at once.
        if spec.kind == Kind::Listing || matches!(spec.name, "auth" | "hello") {
            Err(err("Command not allowed inside a transaction"))
        } else {
            Ok(spec)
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
                self.client.connected_at = connected_at;
                self.client.failed_logins = failed_logins;
                self.end_transaction();
                return Ok(Reply::status("RESET"));
            }
            ("multi", None) => self.multi = Some(Multi::default()),
            ("multi", Some(_)) => return Err(err("MULTI calls can not be nested")),
            ("watch", Some(_)) => return Err(err("WATCH inside MULTI is not allowed")),
            ("watch", None) => self.watch(&args[1..]).await?,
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
                let job = Job { blocks: vec![vec![step]], ..Job::default() };
                return Ok(only_reply(self.executor.run(job).await.remove(0)));
            }
        }
        Ok(Reply::OK)
    }

    /// Prepares the commands of a block. Each keeps its own error, unless it is told to try again.
    async fn prepare_block(
        &mut self,
        commands: &[(&Spec, impl AsRef<[Bytes]>)],
        user: &Arc<Permissions>,
    ) -> Result<Block, Reply> {
        let mut block = Block::new();
        let mut bytes = 0;
        for (spec, args) in commands {
            let step = self.prepare(spec, args.as_ref(), user).await;
            if let Step::Command(Command::Constant(reply)) = &step {
                bytes += reply.size();
                if outcome(reply) == Outcome::Unavailable {
                    return Err(reply.clone());
                } else if bytes > MAX_REQUEST_BYTES {
                    return Err(not_applied(txn2pc::Error::TooLarge));
                }
                self.early_replies.set(bytes);
                self.executor.account.pace(reply.size()).await;
            }
            block.push(step);
        }
        Ok(block)
    }

    /// Returns what remains to do in the store. A command that needs no store is executed now.
    async fn prepare(&mut self, spec: &Spec, args: &[Bytes], user: &Arc<Permissions>) -> Step {
        let reply = match spec.kind {
            Kind::Data => return Step::Command(Command::parse(spec, args, self.client.db)),
            Kind::Script => match Box::pin(self.parse_script(args, Arc::clone(user))).await {
                Ok(call) => return Step::Script(call),
                Err(error) => error,
            },
            _ if spec.name == "script|load" => self
                .context
                .scripts
                .load(&args[2], &self.executor.account)
                .await
                .map_or_else(|error| error, Reply::bulk),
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
        let (multi, watch) = self.end_transaction();
        if multi.has_error {
            return Err(exec_abort());
        }
        if let Some(refusal) = watch.refusal {
            return Err(refusal);
        }
        // The user may have been restricted since it sent the commands.
        let watched = watch.keys.keys().map(|key| Database::of(key).1);
        let allowed = multi.queued.iter().try_for_each(|(spec, args)| spec.authorize(args, &user));
        if let Err(Reply::Error(cause)) = allowed.and(table::authorize_keys(watched, &user)) {
            return Err(Reply::Error(format!(
                "EXECABORT Transaction discarded because of: {cause}"
            )));
        }
        let before = self.client.clone();
        let reply = match self.prepare_block(&multi.queued, &user).await {
            Ok(block) => {
                let job = Job { blocks: vec![block], watched: watch.keys, bytes: multi.bytes };
                self.executor.run(job).await.remove(0)
            }
            Err(error) => error,
        };
        if !matches!(reply, Reply::Array(_)) {
            self.client = before; // Undoes `SELECT`.
        }
        Ok(reply)
    }

    fn end_transaction(&mut self) -> (Multi, Watch) {
        (self.multi.take().unwrap_or_default(), take(&mut self.watch))
    }

    /// Executes `WATCH`. If the store does not answer, the reply is still `OK`, and `EXEC` gets the error.
    ///
    /// A library sends no `UNWATCH` after a `WATCH` that has failed. It returns the connection to its
    /// pool, and the next user's `EXEC` would be refused. That `EXEC` cannot be let through either,
    /// because it looks just like one that was sent for the `WATCH`.
    async fn watch(&mut self, keys: &[Bytes]) -> Result<(), Reply> {
        let Err(error) = self.read_versions(keys).await else { return Ok(()) };
        if outcome(&error) == Outcome::Unavailable {
            self.watch.refusal.get_or_insert(error);
            return Ok(());
        }
        self.watch.refusal = Some(exec_abort());
        Err(error)
    }

    /// Adds `keys` to the watched ones, with their present versions.
    async fn read_versions(&mut self, mut keys: &[Bytes]) -> Result<(), Reply> {
        if self.watch.keys.len() + keys.len() > MAX_WATCHED {
            return Err(err(format_args!("a connection may watch {MAX_WATCHED} keys")));
        }
        let mut count = keys.len();
        while let Some(part) = keys.chunks(count).next() {
            let ops = part.iter().map(|key| Ok((self.client.db.stored_key(key)?, Op::Get)));
            let body =
                MiniTransaction { compares: Vec::new(), ops: ops.collect::<Result<_, Reply>>()? };
            let results = match self.executor.run_direct(&body).await? {
                Some(results) => results,
                None if count == 1 => return Err(not_applied(txn2pc::Error::Contended)),
                // The values do not fit into one reply.
                None => {
                    count /= 2;
                    continue;
                }
            };
            for (key, read) in body.keys().zip(results.into_iter().filter_map(OpResult::into_read))
            {
                self.watch.keys.entry(key.clone()).or_insert_with(|| {
                    self.watch.memory += key.len() + ARGUMENT_MEMORY;
                    read.version
                });
            }
            keys = &keys[part.len()..];
        }
        Ok(())
    }

    async fn listing(&mut self, user: Arc<Permissions>) -> Result<Listing, Reply> {
        let store = self.executor.store().await?.clone();
        let account = Arc::clone(&self.executor.account);
        Ok(Listing { store, user, account, db: Some(self.client.db), deadline: None })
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
        let unfinished = |cause| {
            let Reply::Error(cause) = cause else { return cause };
            Reply::Error(format!("UNKNOWN some keys may be left, because one step got: {cause}"))
        };
        let mut pages = listing.pages(Glob::default())?;
        while let Some(keys) =
            pages.next(PAGE_KEYS).await.map_err(listing_failure).map_err(unfinished)?
        {
            let ops = keys.into_iter().map(|key| (key, Op::Delete)).collect();
            let body = MiniTransaction { compares: Vec::new(), ops };
            let results = self.executor.run_direct(&body).await.map_err(unfinished)?;
            results.ok_or_else(|| unfinished(err("the store has refused to delete a key")))?;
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

/// Returns the name and the reply of each request of a block, given what `EXEC` would reply.
fn block_replies(
    specs: &[&'static Spec],
    reply: Reply,
) -> impl Iterator<Item = (&'static str, Reply)> {
    let last = if specs.len() == 1 { only_reply(reply) } else { reply };
    let queued = (1..specs.len()).map(|n| if n == 1 { Reply::OK } else { Reply::status("QUEUED") });
    specs.iter().map(|spec| spec.name).zip(queued.chain([last]))
}

/// Returns the reply of a command, given that of a block with only this command.
fn only_reply(reply: Reply) -> Reply {
    match reply {
        Reply::Array(mut replies) => replies.remove(0),
        error => error,
    }
}

fn exec_abort() -> Reply {
    Reply::Error("EXECABORT Transaction discarded because of previous errors.".into())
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
