//! `/v1/watch`: the changes of a prefix as server-sent events.
//!
//! Each event's id is the position after it, so `Last-Event-ID` neither repeats nor skips a change.
//! The next change is fetched only when the client has room for it, so nothing queues up here.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    body::{Body, to_bytes},
    extract::State,
    http::{HeaderMap, Uri},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use datastore::{Change, KeyRange, Watch, WatchError, Write};
use futures_util::{Stream, StreamExt, stream};
use serde_json::{Value, json};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};

use super::{access::Caller, connection::Endless, error::Error, input, json};
use crate::users::Role;

/// The maximum number of watches of one gateway. Each asks every group twice a second.
pub(super) const MAX_WATCHES: usize = 256;
/// The silence after which the watch checks that it is current, and the time limit of that check.
/// Either result carries the position. That keeps it within the history of a busy store, and keeps
/// proxies from closing the connection.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a group has not answered.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The headers of a watch. Without the second, nginx holds the events back until its buffer is full.
const HEADERS: [(&str, &str); 2] =
    [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];

/// Answers `GET /v1/watch` with a stream of events, which ends after an error or at the shutdown.
pub(super) async fn start(
    State(slots): State<Arc<Semaphore>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let [prefix] = input::query(&uri, ["prefix"])?;
    let prefix = prefix.unwrap_or_default();
    caller.check(Role::Read, &prefix)?;
    let saved = match headers.get("last-event-id") {
        Some(id) if !id.is_empty() => {
            let position = id.to_str().unwrap_or_default().parse();
            Some(
                position
                    .map_err(|_| Error::bad_request("Last-Event-ID is not the id of an event"))?,
            )
        }
        _ => None,
    };

    let slot = slots.try_acquire_owned().map_err(|_| {
        Error::unavailable(format!("this server has {MAX_WATCHES} watches already: use another"))
    })?;
    let is_resuming = saved.is_some();
    let range = KeyRange::prefix(prefix.clone());
    let store = caller.client().await?.store();
    caller.account.outages().check_shards(&store.shards_of_range(&range).await?)?;
    let watch = store.watch(range, saved).await?;

    let shutdown = caller.shared.shutdown.clone().cancelled_owned();
    let account = Arc::clone(&caller.account);
    let watcher = Watcher { caller, prefix, watch, is_resuming, _slot: slot };
    let events = watcher.into_events().take_until(shutdown);
    let chunks = events.map(move |event| Ok::<_, !>(account.charged(event.into())));
    let body = Body::from_stream(chunks);
    Ok((HEADERS, Extension(Endless), body).into_response())
}

/// Returns whether a request with these `headers` comes from an `EventSource`.
pub(super) fn is_event_source(headers: &HeaderMap) -> bool {
    headers.get("accept").is_some_and(|accept| accept == "text/event-stream")
}

/// Returns what an `EventSource` gets in place of `refusal`, a 503. Any status but 200 would end it for good,
/// while it connects again after a stream has ended. The stream has no event, so its latest id stays.
pub(super) async fn ask_to_reconnect(refusal: Response) -> Response {
    let cause = to_bytes(refusal.into_body(), usize::MAX).await.expect("the body is in memory");
    let text =
        format!("retry: {}\n: {}\n", RETRY_DELAY.as_millis(), String::from_utf8_lossy(&cause));
    (HEADERS, text).into_response()
}

/// The state of one watch.
struct Watcher {
    caller: Caller,
    prefix: Bytes,
    watch: Watch,
    /// Whether the watch has a saved position, and has sent no event yet.
    is_resuming: bool,
    _slot: OwnedSemaphorePermit,
}

impl Watcher {
    /// Returns the events of the watch. An error becomes the last event, `end`.
    fn into_events(self) -> impl Stream<Item = String> {
        // A new watch tells its position at once, so that its client can resume from there.
        let first = if self.is_resuming { None } else { Some(self.event("progress", &json!({}))) };
        let rest = stream::unfold(Some(self), |watcher| async {
            let mut watcher = watcher?;
            Some(match watcher.next_event().await {
                Ok(event) => (event, Some(watcher)),
                Err(error) => (format!("event: end\ndata: {}\n\n", error.body), None),
            })
        });
        stream::iter(first).chain(rest)
    }

    /// Waits for the next event. An error ends the watch.
    async fn next_event(&mut self) -> Result<String, Error> {
        let result = self.next_change().await;
        // The user may have been removed or restricted since the last event.
        self.caller.check(Role::Read, &self.prefix)?;
        Ok(match result {
            Ok(Some(change)) => self.event("message", &describe(change)),
            Ok(None) => self.event("progress", &json!({})),
            Err(error @ WatchError::Refused(_)) => return Err(error.into()),
            Err(WatchError::Unavailable(cause)) => self.event("stalled", &json!({"error": cause})),
            Err(_) => {
                sleep(RETRY_DELAY).await;
                let cause =
                    "a group does not answer, so changes may be late; wait, or use another node";
                self.event("stalled", &json!({"error": cause}))
            }
        })
    }

    /// Waits for the next change. Returns `None` if there is none, and the watch is current.
    async fn next_change(&mut self) -> Result<Option<Change>, WatchError> {
        // A watch that resumes catches up at once, so that its client soon gets a first event.
        let is_resuming = std::mem::take(&mut self.is_resuming);
        if !is_resuming && let Ok(result) = timeout(PROGRESS_INTERVAL, self.watch.next()).await {
            return result.map(Some);
        }

        let result = timeout(PROGRESS_INTERVAL, self.watch.catch_up()).await;
        result.unwrap_or(Err(WatchError::Unreachable(String::new())))
    }

    fn event(&self, name: &str, data: &Value) -> String {
        // Unlike `format!`, this allocates no more than it needs.
        let head = format!("event: {name}\nid: {}\ndata: ", self.watch.position());
        [&head, &data.to_string(), "\n\n"].concat()
    }
}

fn describe(Change { key, version, write }: Change) -> Value {
    let (kind, value, deadline) = match write {
        Write::Set { value, deadline } => ("put", Some(value), deadline),
        Write::Append(tail) => ("append", Some(tail), None),
        Write::Deadline(deadline) => ("expire", None, deadline),
        Write::Delete => ("delete", None, None),
    };
    let mut object = json::entry(key, value, Some(version), deadline);
    object["change"] = kind.into();
    // An explicit null tells the client that the deadline was removed.
    if kind == "expire" && deadline.is_none() {
        object["expires_at"] = Value::Null;
    }
    object
}
