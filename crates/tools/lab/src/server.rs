//! Serves the page and its JSON interface to the local machine.

use std::{fs, io::Write, sync::Arc};

use anyhow::{Context, Result, ensure};
use axum::{
    Json, Router,
    extract::{Path, Request, State},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{Html, IntoResponse, Response},
    routing::{get, post},
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{
    Assets, Catalog, Worker,
    page::{FILES, document},
};

/// The folder of saved runs, in the working tree.
const SAVED: &str = "crates/tools/lab/tests/scripts";

struct Lab {
    catalog: Catalog,
    /// The page of a recording, which replaces the interactive one.
    recording: Option<String>,
    worker: Mutex<Worker>,
}

/// Serves the lab until the process ends. `recording` is a page to serve instead.
///
/// # Errors
///
/// If the listener fails.
pub async fn serve(
    listener: TcpListener,
    catalog: Catalog,
    recording: Option<String>,
) -> Result<()> {
    let worker = Mutex::new(Worker::new(std::env::current_exe()?));
    let router = Router::new()
        .route("/", get(page))
        .route("/crates/{*path}", get(file))
        .route("/docs/layers/{name}", get(chapter))
        .route("/api/run", post(run))
        .route("/api/save", post(save))
        .layer(middleware::from_fn(refuse_other_hosts))
        .with_state(Arc::new(Lab { catalog, recording, worker }));
    Ok(axum::serve(listener, router).await?)
}

/// Keeps out a foreign page whose host name resolves to this machine.
async fn refuse_other_hosts(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    match host.and_then(|host| host.split(':').next()) {
        Some("127.0.0.1" | "localhost") => next.run(request).await,
        _ => (StatusCode::FORBIDDEN, "the lab answers only at 127.0.0.1 and localhost")
            .into_response(),
    }
}

async fn page(State(lab): State<Arc<Lab>>) -> Response {
    let page = match &lab.recording {
        Some(page) => Ok(page.clone()),
        None => lab.catalog.to_json().map(|data| document(&data.to_string(), Assets::Linked)),
    };
    respond(page.map(Html))
}

/// Returns a file of the player, or the source file that a rule names.
async fn file(State(lab): State<Arc<Lab>>, Path(path): Path<String>) -> Response {
    if let Some((name, text)) = FILES.iter().find(|(name, _)| *name == path) {
        let kind = if name.ends_with(".css") { "text/css" } else { "text/javascript" };
        return ([(header::CONTENT_TYPE, kind)], *text).into_response();
    }

    let is_source = path.ends_with(".rs") && !path.starts_with('/') && !path.contains("..");
    if !is_source {
        return StatusCode::NOT_FOUND.into_response();
    }
    text_file(&lab.catalog.root.join("crates").join(path))
}

/// Returns the Markdown text of a chapter.
async fn chapter(State(lab): State<Arc<Lab>>, Path(name): Path<String>) -> Response {
    if name.contains('/') {
        return StatusCode::NOT_FOUND.into_response();
    }
    text_file(&lab.catalog.root.join("docs/layers").join(name))
}

/// Responds with the file at `path` as plain text.
fn text_file(path: &std::path::Path) -> Response {
    match fs::read_to_string(path) {
        Ok(text) => text.into_response(),
        Err(_) => StatusCode::NOT_FOUND.into_response(),
    }
}

#[derive(Deserialize)]
struct RunRequest {
    run: String,
    command: Option<String>,
}

async fn run(State(lab): State<Arc<Lab>>, Json(request): Json<RunRequest>) -> Response {
    with_worker(lab, move |catalog, worker| {
        catalog.mutant(&request.run)?;
        worker.execute(&request.run, request.command)
    })
    .await
}

#[derive(Deserialize)]
struct SaveRequest {
    run: String,
    name: String,
}

/// Writes a run as a golden script.
async fn save(
    State(lab): State<Arc<Lab>>,
    Json(SaveRequest { run, name }): Json<SaveRequest>,
) -> Response {
    with_worker(lab, move |catalog, worker| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
        ensure!(
            !name.is_empty() && name.chars().all(is_plain),
            "name it with letters, digits, _ and -"
        );

        let blocks: String = run.lines().map(|line| format!("\n{line}\n---\n")).collect();
        let title = name.replace(['_', '-'], " ");
        let script = worker.record(format!("# {title}\n{blocks}"));
        let script = script.context("a test runs without mutants, and then this run fails")?;

        let path = format!("{SAVED}/{name}.txt");
        let file = fs::File::create_new(catalog.root.join(&path));
        file.and_then(|mut file| file.write_all(script.as_bytes()))
            .with_context(|| format!("cannot create {path}"))?;
        Ok(json!({ "path": path }))
    })
    .await
}

async fn with_worker(
    lab: Arc<Lab>,
    work: impl FnOnce(&Catalog, &mut Worker) -> Result<Value> + Send + 'static,
) -> Response {
    let result = tokio::task::spawn_blocking(move || work(&lab.catalog, &mut lab.worker.lock()));
    // A mistaken command is an answer like any other, which keeps the browser's console clean.
    let result = result.await.unwrap_or_else(|panic| Err(panic.into()));
    Json(result.unwrap_or_else(|error| json!({ "error": format!("{error:#}") }))).into_response()
}

fn respond(result: Result<impl IntoResponse>) -> Response {
    result
        .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")))
        .into_response()
}
