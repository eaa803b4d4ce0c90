//! Seat booking over HTTP, with a replica in each process. A hold expires after 10 seconds.
//!
//! The first node lists only itself, and founds the group with `--found`. Leave that flag out at its later
//! starts. Each further node adds itself.
//!
//! ```text
//! cargo run --example web -- 1 data/1 127.0.0.1:8001 1=127.0.0.1:7001 --found
//! cargo run --example web -- 2 data/2 127.0.0.1:8002 2=127.0.0.1:7002,1=127.0.0.1:7001
//! cargo run --example web -- 3 data/3 127.0.0.1:8003 3=127.0.0.1:7003,1=127.0.0.1:7001
//!
//! curl -N 127.0.0.1:8003/changes
//! curl -X POST 127.0.0.1:8001/hold/12/ann
//! curl -X POST 127.0.0.1:8002/book/12/ann
//! curl 127.0.0.1:8003/seats
//! curl 127.0.0.1:8003/seats/stale    # Also answers without a majority.
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::routing::{get, post};
use axum::{Json, Router, response::IntoResponse};
use futures_util::{StreamExt, stream};
use paxosrsm::{Client, Error, Local, NodeAddrs, Server, Service};
use serde::{Deserialize, Serialize};

/// The replicated state: the seats that are held or booked, by number.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Seats(BTreeMap<u16, Seat>);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Seat {
    guest: String,
    /// In Unix seconds, or `u64::MAX` once the seat is booked.
    expires: u64,
}

/// The sender supplies the time, because `apply` must not read a clock.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Hold { number: u16, guest: String, expires: u64 },
    Book { number: u16, guest: String },
    Expire { now: u64 },
}

/// The new value of each changed seat, where `None` is free. Empty if the command was refused.
type Changes = BTreeMap<u16, Option<Seat>>;

impl Service for Seats {
    type Command = Command;
    type Response = Changes;
    type Query = ();
    type QueryResult = Self;

    fn apply(&mut self, command: Command) -> Changes {
        match command {
            Command::Hold { number, guest, expires } if self.owner(number).is_none() => {
                self.assign(number, Seat { guest, expires })
            }
            Command::Book { number, guest } if self.owner(number) == Some(&guest) => {
                self.assign(number, Seat { guest, expires: u64::MAX })
            }
            Command::Hold { .. } | Command::Book { .. } => Changes::new(),
            Command::Expire { now } => {
                let expired = self.0.extract_if(.., |_, seat| seat.expires <= now);
                expired.map(|(number, _)| (number, None)).collect()
            }
        }
    }

    fn query(&self, (): ()) -> Self {
        self.clone()
    }
}

impl Seats {
    fn owner(&self, number: u16) -> Option<&String> {
        self.0.get(&number).map(|seat| &seat.guest)
    }

    fn assign(&mut self, number: u16, seat: Seat) -> Changes {
        self.0.insert(number, seat.clone());
        Changes::from([(number, Some(seat))])
    }
}

/// What the HTTP handlers share. They write through `client`, and read this process's replica.
#[derive(Clone)]
struct App {
    client: Client<Seats>,
    local: Local<Seats>,
}

type Reply<T> = Result<T, (StatusCode, String)>;

fn unavailable(error: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

async fn submit(app: &App, command: Command) -> Reply<Json<Changes>> {
    match app.client.submit(command).await {
        Ok(changes) if changes.is_empty() => Err((StatusCode::CONFLICT, "not available\n".into())),
        Ok(changes) => Ok(Json(changes)),
        // Only after this error may the command have been applied.
        Err(Error::OutcomeUnknown) => {
            Err((StatusCode::GATEWAY_TIMEOUT, "outcome unknown\n".into()))
        }
        Err(error) => Err(unavailable(error)),
    }
}

async fn hold(app: State<App>, Path((number, guest)): Path<(u16, String)>) -> Reply<Json<Changes>> {
    submit(&app, Command::Hold { number, guest, expires: now() + 10 }).await
}

async fn book(app: State<App>, Path((number, guest)): Path<(u16, String)>) -> Reply<Json<Changes>> {
    submit(&app, Command::Book { number, guest }).await
}

/// Returns the seats, with every change that was acknowledged before this request.
async fn seats(app: State<App>) -> Reply<Json<Seats>> {
    app.local.query(()).await.map(Json).map_err(unavailable)
}

/// Returns the seats as this replica has them, which may be out of date.
async fn stale_seats(app: State<App>) -> Reply<Json<Seats>> {
    app.local.query_stale(()).await.map(Json).map_err(unavailable)
}

/// Streams all seats, and then each change. Ends if the reader lags; a browser then reconnects.
async fn changes(app: State<App>) -> Reply<impl IntoResponse> {
    let (seats, commands) = app.local.subscribe(()).await.map_err(unavailable)?;
    let first = Event::default().event("seats").json_data(seats);
    let rest = stream::unfold(commands, |mut commands| async {
        let (_, changes) = commands.next().await.ok()?;
        Some((Event::default().event("changes").json_data(changes), commands))
    });
    Ok(Sse::new(stream::iter([first]).chain(rest)).keep_alive(KeepAlive::default()))
}

/// The leader's job. Two nodes may run it at once, because `apply` decides what expires.
async fn expire_holds(app: &App) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;

        // A look at the local replica keeps needless commands out of the log.
        let now = now();
        let Ok(Seats(seats)) = app.local.query_stale(()).await else { continue };
        if seats.values().any(|seat| seat.expires <= now)
            && let Err(error) = app.client.submit(Command::Expire { now }).await
        {
            eprintln!("cannot expire holds: {error}");
        }
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &[&str]) -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let is_founding = args.ends_with(&["--found"]);
    let [id, dir, http, members] = *args.strip_suffix(&["--found"]).unwrap_or(args) else {
        anyhow::bail!("usage: web ID DIR HTTP_ADDR MEMBERS [--found]")
    };
    let id = id.parse()?;
    let members: NodeAddrs = members.parse()?;
    let is_joining = members.0.len() > 1;

    let listener = tokio::net::TcpListener::bind(http).await?;
    let builder = Server::builder(id, members).data(dir).join(is_joining).found_alone(is_founding);
    let server = builder.start(Seats::default()).await?;
    let addr = server.addr().clone();
    println!("http {} replica {addr}", listener.local_addr()?);

    let app = App { client: server.client(), local: server.local() };
    let router = Router::new()
        .route("/hold/{number}/{guest}", post(hold))
        .route("/book/{number}/{guest}", post(book))
        .route("/seats", get(seats))
        .route("/seats/stale", get(stale_seats))
        .route("/changes", get(changes))
        .with_state(app.clone());

    // While the node serves, it joins the group, and expires holds whenever it leads.
    let work = async {
        let mut client = app.client.clone();
        client.timeout = Duration::MAX; // Wait for a majority.
        client.add_voter(id, addr).await?; // Changes nothing if this node is a voter already.
        println!("voter");
        app.local.while_leader(|| expire_holds(&app)).await;
        anyhow::Ok(())
    };
    tokio::select! {
        result = server.run() => Ok(result?),
        result = axum::serve(listener, router) => Ok(result?),
        Err(error) = work => Err(error),
    }
}

fn main() -> anyhow::Result<()> {
    let owned_args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = owned_args.iter().map(String::as_str).collect();
    run(&args)
}
