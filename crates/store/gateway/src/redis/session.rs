//! One connection's commands: who may run them, `MULTI` and `WATCH`, and pipelines.

use std::{
    collections::{VecDeque, btree_map::Entry},
    mem::take,
    sync::Arc,
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use txn2pc::{MAX_OPERATIONS, MiniTransaction, Op, OpResult};

use super::{
    client::{Client, Context, LatestCommand, no_login},
    command::{Command, value_too_large},
    database::Database,
    executor::{Executor, is_try_again, not_applied, too_late},
    glob::Glob,
    listing::{self, Listing, PAGE_KEYS},
    pipeline::{Deadline, Pipeline, forbid_repeat},
    queue::{Block, Job, Step, Watched},
    reply::{Reply, err, syntax_error},
    request::{ARGUMENT_MEMORY, MAX_REQUEST_BYTES, Request, option},
    script,
    table::{self, Kind, Spec},
};
use crate::{
    budget::{Account, Charge},
    metrics::{Outcome, Protocol},
    users::{Keys, MAX_FAILED_LOGINS, Permissions, Role},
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
    pipeline: Pipeline,
    multi: Option<Multi>,
    watch: Watch,
    /// The most blocks in the next job. It shrinks while the store takes only a part of each.
    max_blocks: usize,
    /// The memory of the replies that are made before their block runs, such as that of `INFO`.
    early_replies: Charge,
    /// Whether the connection ends once its replies are sent.
    pub(super) is_closing: bool,
}

/// Where the pending requests stand in their pipeline.
#[derive(Clone, Copy)]
pub(super) struct Place {
    /// Whether the client may have had all earlier replies when it sent them.
    pub(super) may_be_first: bool,
    /// Whether further requests are arriving.
    pub(super) has_more: bool,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Multi {
    /// Each command with its arguments.
    queued: Vec<(&'static Spec, Vec<Bytes>)>,
    /// The sum of [`Request::size`].
    bytes: usize,
    /// The sum of [`Request::memory`].
    memory: usize,
    /// Whether a command was refused instead of queued. `EXEC` then runs none of the commands.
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
        context.clients.lock().insert(client.id, client.clone());
        let early_replies = account.charge(0);
        let executor = Executor::new(Arc::clone(&context), account);
        Self {
            context,
            client,
            executor,
            pipeline: Pipeline::new(),
            multi: None,
            watch: Watch::default(),
            max_blocks: MAX_BATCH,
            early_replies,
            is_closing: false,
        }
    }

    /// Returns the memory of the queued commands and the watched keys, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.multi.as_ref().map_or(0, |multi| multi.memory) + self.watch.memory
    }

    pub(super) fn pipeline(&mut self) -> &mut Pipeline {
        &mut self.pipeline
    }

    /// Returns whether the next command comes between `MULTI` and `EXEC`.
    pub(super) fn is_in_multi(&self) -> bool {
        self.multi.is_some()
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
    pub(super) async fn step(
        &mut self,
        pending: &mut VecDeque<Request>,
        place: Place,
        output: &mut BytesMut,
    ) {
        let started_at = Instant::now();
        let mut replies = self.run_batch(pending.make_contiguous()).await;
        if replies.is_empty() {
            replies.push(self.run_one(&pending[0]).await);
        }
        self.early_replies.set(0);

        let may_apply_rest = place.has_more
            || pending.len() > replies.len()
            || !replies.iter().all(|(_, reply)| is_try_again(reply));
        if place.may_be_first && may_apply_rest {
            forbid_repeat(&mut replies[0].1);
        }

        let elapsed = started_at.elapsed();
        for (name, reply) in replies {
            if matches!(outcome(&reply), Outcome::Unknown | Outcome::Unavailable) {
                self.pipeline.note_failure();
            }
            let request = pending.pop_front().expect("each reply has a request");
            self.client.latest = LatestCommand { name, wire_bytes: request.wire_bytes, started_at };
            self.context.shared.metrics.request(Protocol::Redis, name, outcome(&reply), elapsed);
            if self.client.muted_replies > 0 {
                self.client.muted_replies -= 1;
            } else {
                reply.encode(self.client.resp, output);
            }
        }

        if self.client.failed_logins >= MAX_FAILED_LOGINS {
            self.is_closing = true;
        }
        self.publish();
    }

    /// Runs the first requests as one transaction, as far as they are commands on keys, scripts, or
    /// whole `MULTI` blocks of these. Returns the names and replies of those that have run, if any.
    async fn run_batch(&mut self, mut pending: &[Request]) -> Vec<(&'static str, Reply)> {
        if self.multi.is_some() {
            return Vec::new();
        }
        let Some(user) = self.user() else { return Vec::new() };

        // For each block, `block_specs` has the command of each request, also `MULTI` and `EXEC`.
        let mut job = Job::default();
        let mut block_specs = Vec::new();
        while block_specs.len() < self.max_blocks
            && let Some(specs) = self.first_block(pending, &user)
        {
            let requests = pending.split_off(..specs.len()).expect("the block is pending");
            let commands: Vec<_> = specs
                .iter()
                .zip(requests)
                .filter(|(spec, _)| spec.kind != Kind::Control)
                .map(|(spec, request)| (*spec, &request.args))
                .collect();
            block_specs.push(specs);

            match self.prepare_block(&commands, &user).await {
                Ok(block) => job.blocks.push(block),
                // The earlier blocks have not run either, so they get the same error.
                Err(error) => {
                    return block_specs
                        .iter()
                        .flat_map(|specs| block_replies(specs, error.clone()))
                        .collect();
                }
            }
            job.bytes += requests.iter().map(Request::size).sum::<usize>();
        }

        // A block without a reply stays pending and is prepared again. To waste less of that work,
        // the next job is only as long as the part of this job that has run.
        let replies = self.executor.run(job, self.pipeline.deadline()).await;
        self.max_blocks = if replies.len() < block_specs.len() {
            replies.len().max(1)
        } else {
            self.max_blocks.max(2 * replies.len())
        };

        let answered = block_specs.iter().zip(replies);
        answered.flat_map(|(specs, reply)| block_replies(specs, reply)).collect()
    }

    /// Returns the commands of the block with which `requests` begin, if it can join a batch.
    fn first_block(&self, requests: &[Request], user: &Permissions) -> Option<Vec<&'static Spec>> {
        let is_watching = self.watch.refusal.is_some() || !self.watch.keys.is_empty();
        let mut specs = Vec::new();
        for request in requests {
            let spec = admit(request, user).ok()?;
            let is_in_multi = !specs.is_empty();
            specs.push(spec);
            match (spec.kind, spec.name) {
                (Kind::Data | Kind::Script, _) if is_in_multi => {}
                (Kind::Data | Kind::Script, _) => return Some(specs),
                // A block that `WATCH` guards needs a transaction of its own.
                (_, "multi") if !is_in_multi && !is_watching => {}
                (_, "exec") if is_in_multi => return Some(specs),
                _ => return None,
            }
        }
        None
    }

    /// Runs a request that cannot join a batch. Returns the name of its command, and its reply.
    async fn run_one(&mut self, request: &Request) -> (&'static str, Reply) {
        let name = option(request.args.first().map_or(&[], |name| name));
        let Some(user) = self.user_for(&name) else {
            return self.refuse(request, &name, no_login());
        };
        let spec = match self.admit_to_multi(request, &user) {
            Ok(spec) => spec,
            Err(error) => return self.refuse(request, &name, error),
        };

        // `CLIENT INFO` and `CLIENT LIST` show themselves as the latest command.
        if spec.kind == Kind::Connection {
            self.client.latest = LatestCommand {
                name: spec.name,
                wire_bytes: request.wire_bytes,
                started_at: Instant::now(),
            };
            self.publish();
        }

        let result = Box::pin(self.execute(spec, &request.args, user)).await;
        (spec.name, result.unwrap_or_else(|error| error))
    }

    /// Returns the permissions with which the command `name` runs, or `None` if the client must log
    /// in first. The commands that need no login touch no key, so the lowest role does for them.
    fn user_for(&self, name: &str) -> Option<Arc<Permissions>> {
        let user = self.user();
        if user.is_none() && matches!(name, "auth" | "hello" | "quit" | "reset") {
            let lowest =
                Permissions { role: Role::Monitor, keys: Keys::Under(Vec::new()), scripts: false };
            return Some(Arc::new(lowest));
        }
        user
    }

    /// Answers a request that is not admitted. If it belongs to a transaction, `EXEC` will fail.
    fn refuse(&mut self, request: &Request, name: &str, error: Reply) -> (&'static str, Reply) {
        if let Some(multi) = &mut self.multi {
            multi.has_error = true;
        }
        // A request that is too large has lost its arguments.
        let names_keys = request.args.len() > 1 || request.is_too_large;
        if name == "watch" && names_keys {
            self.watch.refusal = Some(exec_abort());
        }
        ("unknown", error)
    }

    /// Like [`admit`], with the further rules between `MULTI` and `EXEC`.
    fn admit_to_multi(
        &mut self,
        request: &Request,
        user: &Permissions,
    ) -> Result<&'static Spec, Reply> {
        let spec = admit(request, user)?;
        let Some(multi) = &mut self.multi else { return Ok(spec) };
        if spec.kind == Kind::Control {
            return Ok(spec);
        }

        multi.bytes += request.size();
        if multi.bytes > MAX_REQUEST_BYTES {
            return Err(err(format_args!("a transaction may queue {MAX_REQUEST_BYTES} bytes")));
        }
        multi.memory += request.memory();

        // Listing is not atomic, and a login could be tried many times at once.
        if spec.kind == Kind::Listing || matches!(spec.name, "auth" | "hello") {
            return Err(err("Command not allowed inside a transaction"));
        }
        Ok(spec)
    }

    /// Executes an admitted command, or queues it if it comes between `MULTI` and `EXEC`.
    async fn execute(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
        user: Arc<Permissions>,
    ) -> Result<Reply, Reply> {
        match (spec.name, &mut self.multi) {
            ("quit", _) => self.is_closing = true,
            ("reset", _) => {
                self.reset();
                return Ok(Reply::status("RESET"));
            }
            ("multi", None) => self.multi = Some(Multi::default()),
            ("multi", Some(_)) => return Err(err("MULTI calls can not be nested")),
            ("watch", Some(_)) => return Err(err("WATCH inside MULTI is not allowed")),
            ("watch", None) => self.watch(&args[1..]).await?,
            ("exec", None) => return Err(err("EXEC without MULTI")),
            ("exec", Some(_)) => return self.exec(user).await,
            ("discard", None) => return Err(err("DISCARD without MULTI")),
            ("discard", Some(_)) | ("unwatch", None) => {
                self.end_transaction();
            }
            (_, Some(multi)) => {
                multi.queued.push((spec, args.to_vec()));
                return Ok(Reply::status("QUEUED"));
            }
            (name, None) if spec.kind == Kind::Listing => return self.list(name, args, user).await,
            (_, None) => {
                let step = self.prepare(spec, args, &user).await;
                let job = Job { blocks: vec![vec![step]], ..Job::default() };
                return Ok(only_reply(
                    self.executor.run(job, self.pipeline.deadline()).await.remove(0),
                ));
            }
        }
        Ok(Reply::OK)
    }

    /// Executes `RESET`. The failed logins still count, or a client could guess passwords forever.
    fn reset(&mut self) {
        let Client { id, endpoints, connected_at, failed_logins, .. } = self.client;
        self.client = Client::new(id, endpoints);
        self.client.connected_at = connected_at;
        self.client.failed_logins = failed_logins;
        self.end_transaction();
    }

    /// Prepares the commands of a block. Each keeps its own error, unless it is told to try again.
    async fn prepare_block(
        &mut self,
        commands: &[(&Spec, impl AsRef<[Bytes]>)],
        user: &Arc<Permissions>,
    ) -> Result<Block, Reply> {
        if commands.iter().any(|(spec, _)| spec.may_write()) {
            self.pipeline.note_write();
        }

        let mut block = Block::new();
        let mut bytes = 0;
        for (spec, args) in commands {
            let step = self.prepare(spec, args.as_ref(), user).await;
            if let Step::Command(Command::Constant(reply)) = &step {
                bytes += reply.size();
                if outcome(reply) == Outcome::Unavailable {
                    return Err(reply.clone());
                }
                if bytes > MAX_REQUEST_BYTES {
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
            _ if spec.name == "script|load" => {
                let load = self.context.scripts.load(&args[2], &self.executor.account);
                match self.pipeline.deadline().limit(load).await.unwrap_or_else(|| Err(too_late()))
                {
                    Ok(digest) => Reply::bulk(digest),
                    Err(error) => error,
                }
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
        let deadline = self.pipeline.deadline();
        let listing = self.listing(user, deadline).await?;
        let parse = self.context.scripts.parse(args, listing, Arc::clone(&self.context.cursors));
        deadline.limit(parse).await.ok_or_else(too_late)?
    }

    /// Executes `EXEC`: runs the queued commands as one block, unless a watched key has changed.
    async fn exec(&mut self, user: Arc<Permissions>) -> Result<Reply, Reply> {
        let (multi, watch) = self.end_transaction();
        if multi.has_error {
            return Err(exec_abort());
        }
        if let Some(refusal) = watch.refusal {
            return Err(refusal);
        }
        // The user may have been restricted since it sent the commands.
        if let Err(Reply::Error(cause)) = authorize_transaction(&multi, &watch, &user) {
            return Err(Reply::Error(format!(
                "EXECABORT Transaction discarded because of: {cause}"
            )));
        }

        // Commands such as `SELECT` take effect while the block is prepared. If the block does not
        // commit, they are undone.
        let before = self.client.clone();
        let reply = match self.prepare_block(&multi.queued, &user).await {
            Ok(block) => {
                let job = Job { blocks: vec![block], watched: watch.keys, bytes: multi.bytes };
                self.executor.run(job, self.pipeline.deadline()).await.remove(0)
            }
            Err(error) => error,
        };
        if !matches!(reply, Reply::Array(_)) {
            self.client = before;
        }
        Ok(reply)
    }

    /// Forgets the queued commands and the watched keys, and returns them.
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

        // All keys are read at once. If their values do not fit into one reply, the parts are
        // halved.
        let mut part_length = keys.len();
        while let Some(part) = keys.chunks(part_length).next() {
            let mut body = MiniTransaction::default();
            for key in part {
                body.ops.push((self.client.db.stored_key(key)?, Op::Get));
            }
            let Some(results) = self.executor.run_direct(&body, self.pipeline.deadline()).await?
            else {
                if part_length == 1 {
                    return Err(not_applied(txn2pc::Error::Contended));
                }
                part_length /= 2;
                continue;
            };

            // A key that is watched already keeps its earlier version.
            let reads = results.into_iter().filter_map(OpResult::into_read);
            for (key, read) in body.keys().zip(reads) {
                if let Entry::Vacant(entry) = self.watch.keys.entry(key.clone()) {
                    entry.insert(read.version);
                    self.watch.memory += key.len() + ARGUMENT_MEMORY;
                }
            }
            keys = &keys[part.len()..];
        }
        Ok(())
    }

    async fn listing(
        &mut self,
        user: Arc<Permissions>,
        deadline: Deadline,
    ) -> Result<Listing, Reply> {
        let store = self.executor.store(deadline).await?.clone();
        let account = Arc::clone(&self.executor.account);
        Ok(Listing { store, user, account, db: Some(self.client.db), deadline: None })
    }

    /// Executes a command of the kind `Listing`.
    async fn list(
        &mut self,
        name: &str,
        args: &[Bytes],
        user: Arc<Permissions>,
    ) -> Result<Reply, Reply> {
        let is_flush = matches!(name, "flushdb" | "flushall");
        let deadline = if is_flush { Deadline::NONE } else { self.pipeline.deadline() };
        let listing = self.listing(user, deadline).await?;
        match (name, &args[1..]) {
            ("flushdb" | "flushall", [mode]) if !matches!(&*option(mode), "sync" | "async") => {
                Err(syntax_error())
            }
            ("flushdb" | "flushall", [_, _, ..]) => Err(syntax_error()),
            ("flushdb", _) => self.flush(&listing).await,
            ("flushall", _) => self.flush(&Listing { db: None, ..listing }).await,
            _ => {
                let read = deadline.limit(listing.read(name, args, &self.context.cursors)).await;
                read.ok_or_else(too_late)?.map_err(listing_failure)
            }
        }
    }

    /// Deletes the keys of `listing`, page by page.
    async fn flush(&mut self, listing: &Listing) -> Result<Reply, Reply> {
        let mut pages = listing.pages(Glob::default())?;
        while let Some(keys) = pages
            .next_with_versions(PAGE_KEYS)
            .await
            .map_err(listing_failure)
            .map_err(unfinished_flush)?
        {
            self.executor.delete_listed(&listing.store, keys).await.map_err(unfinished_flush)?;
        }
        Ok(Reply::OK)
    }

    /// Updates what `CLIENT LIST` shows of this connection.
    fn publish(&self) {
        self.context.clients.lock().insert(self.client.id, self.client.clone());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.context.clients.lock().remove(&self.client.id);
    }
}

/// Returns the command that `request` calls, if `user` may.
fn admit(request: &Request, user: &Permissions) -> Result<&'static Spec, Reply> {
    if !request.is_too_large {
        return table::lookup(&request.args, user);
    }

    if request.size() > MAX_REQUEST_BYTES {
        return Err(err(format_args!(
            "a command may have {} MiB, and a value {} MiB",
            MAX_REQUEST_BYTES >> 20,
            datastore::MAX_VALUE >> 20
        )));
    }
    Err(value_too_large())
}

/// Checks that `user` may run the queued commands, and touch the watched keys.
fn authorize_transaction(multi: &Multi, watch: &Watch, user: &Permissions) -> Result<(), Reply> {
    for (spec, args) in &multi.queued {
        spec.authorize(args, user)?;
    }
    table::authorize_keys(watch.keys.keys().map(Database::client_key), user)
}

/// Returns the name and the reply of each request of a block, given what `EXEC` would reply.
fn block_replies(
    specs: &[&'static Spec],
    reply: Reply,
) -> impl Iterator<Item = (&'static str, Reply)> {
    let last = if specs.len() == 1 { only_reply(reply) } else { reply };
    // Before `EXEC`, the reply to `MULTI` is `OK`, and the reply to each command is `QUEUED`.
    let before_last = (0..specs.len() - 1)
        .map(|index| if index == 0 { Reply::OK } else { Reply::status("QUEUED") });
    specs.iter().map(|spec| spec.name).zip(before_last.chain([last]))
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

/// Returns the reply to a flush of which one step has failed. Earlier steps may have deleted keys.
fn unfinished_flush(cause: Reply) -> Reply {
    let Reply::Error(cause) = cause else { return cause };
    Reply::Error(format!("UNKNOWN some keys may be left, because one step got: {cause}"))
}

fn listing_failure(error: listing::Error) -> Reply {
    match error {
        listing::Error::Refused(reply) => reply,
        listing::Error::Store(error) => not_applied(error.into()),
    }
}

/// Returns how a request has ended, by the code with which its error begins.
fn outcome(reply: &Reply) -> Outcome {
    let Reply::Error(error) = reply else { return Outcome::Ok };
    match error.split(' ').next() {
        Some("UNKNOWN") => Outcome::Unknown,
        Some("TRYAGAIN" | "UNAVAILABLE" | "OOM") => Outcome::Unavailable,
        _ => Outcome::Refused,
    }
}
