//! The settings of a connection, and the commands that need no store: `HELLO`, `AUTH`, `CLIENT`, ...

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    database::Database,
    introspection::{self, REDIS_VERSION},
    listing::Cursors,
    queue::Queues,
    reply::{Reply, Resp, err, syntax_error},
    request::{integer, integer_arg, option, text},
    script::Scripts,
};
use crate::{
    metrics::{Protocol, Refusal},
    shared::{Endpoints, Shared},
    users::Login,
};

/// The user of `AUTH` without a name.
const DEFAULT_USER: &[u8] = b"default";

/// What the Redis connections of a gateway have in common.
pub(super) struct Context {
    pub(super) shared: Arc<Shared>,
    /// The connections by their ids, each as of its latest command.
    pub(super) clients: Mutex<BTreeMap<u64, Client>>,
    pub(super) scripts: Scripts,
    pub(super) cursors: Arc<Cursors>,
    pub(super) queues: Arc<Queues>,
    pub(super) started_at: Instant,
}

/// The settings of a connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) id: u64,
    pub(super) endpoints: Endpoints,
    pub(super) connected_at: Instant,
    pub(super) login: Option<Arc<Login>>,
    pub(super) failed_logins: u32,
    pub(super) db: Database,
    pub(super) resp: Resp,
    /// The number of replies to withhold, for `CLIENT REPLY`.
    pub(super) muted_replies: u64,
    name: Option<Bytes>,
    pub(super) latest: LatestCommand,
}

/// What `CLIENT LIST` shows of a connection's latest command.
#[derive(Clone)]
pub(super) struct LatestCommand {
    pub(super) name: &'static str,
    pub(super) wire_bytes: usize,
    pub(super) started_at: Instant,
}

impl Client {
    pub(super) fn new(id: u64, endpoints: Endpoints) -> Self {
        let now = Instant::now();
        Self {
            id,
            endpoints,
            connected_at: now,
            login: None,
            failed_logins: 0,
            db: Database(0),
            resp: Resp::V2,
            muted_replies: 0,
            name: None,
            latest: LatestCommand { name: "NULL", wire_bytes: 0, started_at: now },
        }
    }

    /// Executes a command of the kind `Connection`. `args` includes its name.
    pub(super) fn execute(
        &mut self,
        name: &str,
        args: &[Bytes],
        context: &Context,
    ) -> Result<Reply, Reply> {
        // The name of a subcommand takes two arguments.
        let rest = if name.contains('|') { &args[2..] } else { &args[1..] };
        match (name, rest) {
            ("select", [db]) => self.db = Database::parse(db)?,
            ("hello", _) => return self.hello(rest, context),
            ("auth", [_]) if context.shared.users.is_open() => {
                return Err(err(
                    "AUTH <password> called without any password configured for the default user. \
                     Are you sure your configuration is correct?",
                ));
            }
            ("auth", [password]) => self.log_in(DEFAULT_USER, password, context)?,
            ("auth", [user, password]) => self.log_in(user, password, context)?,
            ("wait", [replicas, timeout]) => return wait(replicas, timeout),
            ("client|id", _) => return Ok(Reply::Integer(self.id as i64)),
            ("client|getname", _) => return Ok(self.name.clone().into()),
            ("client|setname", [name]) => self.name = parse_name(name)?,
            ("client|info", _) => return Ok(Reply::Text(self.describe())),
            ("client|list", _) => return list(rest, context),
            ("client|reply", [mode]) => match option(mode).as_str() {
                "on" => self.muted_replies = 0,
                "off" => self.muted_replies = u64::MAX,
                // The reply to this command is withheld too.
                "skip" => self.muted_replies = self.muted_replies.max(2),
                _ => return Err(syntax_error()),
            },
            // Synod evicts no keys, and exempts no client from the budget.
            ("client|no-evict" | "client|no-touch", [mode])
                if matches!(&*option(mode), "on" | "off") => {}
            // `EXEC` has ended the watch. Libraries say their names, and Synod has no functions.
            ("unwatch" | "client|setinfo" | "function|flush", _) => {}
            ("script|exists", digests) => {
                let exists = |digest: &Bytes| Reply::flag(context.scripts.get(digest).is_some());
                return Ok(Reply::Array(digests.iter().map(exists).collect()));
            }
            ("script|flush", _) => context.scripts.clear(),
            ("info", sections) => {
                let clients = context.clients.lock().len();
                let uptime = context.started_at.elapsed();
                let port = self.endpoints.local.port();
                return Ok(introspection::info(sections, port, clients, uptime));
            }
            _ => return introspection::execute(name, rest),
        }
        Ok(Reply::OK)
    }

    /// Executes `HELLO [version [AUTH user password] [SETNAME name]]`.
    fn hello(&mut self, args: &[Bytes], context: &Context) -> Result<Reply, Reply> {
        let resp = match args.first() {
            Some(version) => parse_version(version)?,
            None => self.resp,
        };

        let mut options = args.get(1..).unwrap_or_default();
        let mut name = self.name.clone();
        while let [keyword, rest @ ..] = options {
            match (option(keyword).as_str(), rest) {
                ("auth", [user, password, rest @ ..]) => {
                    self.log_in(user, password, context)?;
                    options = rest;
                }
                ("setname", [new_name, rest @ ..]) => {
                    name = parse_name(new_name)?;
                    options = rest;
                }
                _ => {
                    let keyword = text(keyword);
                    return Err(err(format_args!("Syntax error in HELLO option '{keyword}'")));
                }
            }
        }

        // The version and the name change only if the whole command succeeds.
        if context.shared.users.permissions(self.login.as_deref()).is_none() {
            return Err(no_login());
        }
        self.resp = resp;
        self.name = name;

        Ok(Reply::Map(vec![
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(resp as i64)),
            ("id", Reply::Integer(self.id as i64)),
            ("mode", Reply::bulk("standalone")),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }

    fn log_in(&mut self, user: &[u8], password: &[u8], context: &Context) -> Result<(), Reply> {
        let users = &context.shared.users;
        let login = Login::new(user, password);
        // A gateway that needs no login acts as Redis without users does: it knows only `default`.
        if users.permissions(Some(&login)).is_none() || (users.is_open() && user != DEFAULT_USER) {
            self.failed_logins += 1;
            context.shared.metrics.refusal(Protocol::Redis, Refusal::Login, self.endpoints.peer);
            let error = "WRONGPASS invalid username-password pair or user is disabled.";
            return Err(Reply::Error(error.into()));
        }
        self.login = Some(Arc::new(login));
        Ok(())
    }

    /// Returns the line of `CLIENT LIST`. Libraries expect all fields, so those about the internals of
    /// Redis are constant.
    fn describe(&self) -> String {
        let Self { id, db: Database(db), .. } = self;
        let LatestCommand { name: command, wire_bytes: bytes, started_at } = self.latest;
        let Endpoints { peer, local } = self.endpoints;
        let age = self.connected_at.elapsed().as_secs();
        let idle = started_at.elapsed().as_secs();
        let name = text(self.name.as_deref().unwrap_or_default());
        let user = self.login.as_ref().map_or("default", |login| &login.name);
        let resp = self.resp as u8;
        format!(
            "id={id} addr={peer} laddr={local} fd=-1 name={name} age={age} idle={idle} flags=N \
             db={db} sub=0 psub=0 ssub=0 multi=-1 qbuf={bytes} qbuf-free=0 argv-mem=0 multi-mem=0 \
             rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r cmd={command} user={user} redir=-1 \
             resp={resp}\n"
        )
    }
}

pub(super) fn no_login() -> Reply {
    Reply::Error("NOAUTH Authentication required.".into())
}

fn parse_version(version: &[u8]) -> Result<Resp, Reply> {
    match integer(version) {
        Some(2) => Ok(Resp::V2),
        Some(3) => Ok(Resp::V3),
        Some(_) => Err(Reply::Error("NOPROTO unsupported protocol version".into())),
        None => Err(err("Protocol version is not an integer or out of range")),
    }
}

/// Parses the name of a connection. An empty argument removes the name.
fn parse_name(name: &Bytes) -> Result<Option<Bytes>, Reply> {
    /// The maximum length of a connection's name, in bytes.
    const MAX_BYTES: usize = 1024;
    if name.len() > MAX_BYTES || !name.iter().all(u8::is_ascii_graphic) {
        return Err(err("Client names cannot contain spaces, newlines or special characters."));
    }
    Ok(if name.is_empty() { None } else { Some(name.clone()) })
}

/// Executes `CLIENT LIST [ID id ... | TYPE type]`.
fn list(args: &[Bytes], context: &Context) -> Result<Reply, Reply> {
    let clients = context.clients.lock();
    let mut listed: Vec<_> = clients.values().collect();
    match args {
        [] => {}
        [filter, ids @ ..] if option(filter) == "id" => {
            let ids: BTreeSet<_> = ids.iter().filter_map(|id| integer(id)).collect();
            listed.retain(|client| ids.contains(&(client.id as i64)));
        }
        [filter, kind] if option(filter) == "type" => {
            // No connection is a Redis replica or a subscriber.
            if option(kind) != "normal" {
                listed.clear();
            }
        }
        _ => return Err(syntax_error()),
    }
    Ok(Reply::Text(listed.into_iter().map(Client::describe).collect()))
}

/// Reports that no Redis replica follows. An acknowledged write is on a majority of disks already.
fn wait(replicas: &[u8], timeout: &[u8]) -> Result<Reply, Reply> {
    integer_arg(replicas)?;
    if integer_arg(timeout)? < 0 {
        return Err(err("timeout is negative"));
    }
    Ok(Reply::Integer(0))
}
