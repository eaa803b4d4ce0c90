//! The client's side of the Redis protocol and of HTTP. Each reply goes into the run's hash.

use gateway::InProcess;
use net::Connection;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use virtual_time::event_log::trace;

/// A reply of the Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Ok,
    /// A value, or a status other than `OK`.
    Text(String),
    Error(String),
    Integer(i64),
    /// A missing key, or an `EXEC` whose watched key has changed.
    Nil,
    Array(Vec<Self>),
}

impl Reply {
    pub fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }

    /// Returns whether this is an error that begins with `start`.
    pub fn is_error(&self, start: &str) -> bool {
        matches!(self, Self::Error(error) if error.starts_with(start))
    }

    /// Returns whether the store could not be used, so the command was not applied.
    pub fn is_unavailable(&self) -> bool {
        self.is_error("TRYAGAIN not applied") || self.is_error("UNAVAILABLE not applied")
    }
}

/// A connection to the Redis server.
pub struct Redis(BufReader<Connection>);

impl Redis {
    pub async fn connect(gateway: &InProcess) -> Self {
        Self(BufReader::new(gateway.connect_redis().await))
    }

    /// Sends a command, whose arguments are separated by spaces, and returns its reply.
    pub async fn call(&mut self, command: &str) -> Reply {
        self.pipeline(&[command]).await.remove(0)
    }

    /// Sends all `commands` at once, and returns their replies.
    pub async fn pipeline(&mut self, commands: &[impl AsRef<str>]) -> Vec<Reply> {
        self.try_pipeline(commands).await.expect("the gateway keeps the connection open")
    }

    /// Like [`pipeline`](Self::pipeline), but returns `None` if the gateway closes the connection.
    pub async fn try_pipeline(&mut self, commands: &[impl AsRef<str>]) -> Option<Vec<Reply>> {
        let replies = self.pipeline_until_closed(commands).await;
        (replies.len() == commands.len()).then_some(replies)
    }

    /// Sends all `commands` at once, and returns the replies that come before the connection is closed.
    pub async fn pipeline_until_closed(&mut self, commands: &[impl AsRef<str>]) -> Vec<Reply> {
        let mut request = String::new();
        for command in commands {
            let args: Vec<&str> = command.as_ref().split(' ').collect();
            request += &format!("*{}\r\n", args.len());
            for arg in args {
                request += &format!("${}\r\n{arg}\r\n", arg.len());
            }
        }
        if self.0.write_all(request.as_bytes()).await.is_err() {
            return Vec::new();
        }

        let mut replies = Vec::new();
        for command in commands {
            let Some(reply) = self.read_reply().await else { break };
            trace(&format!("{:.80} gets {reply:?}", command.as_ref()));
            replies.push(reply);
        }
        replies
    }

    async fn read_reply(&mut self) -> Option<Reply> {
        let line = read_line(&mut self.0).await?;
        Some(match line.split_at(1) {
            ("+", "OK") => Reply::Ok,
            ("+", status) => Reply::text(status),
            ("-", error) => Reply::Error(error.to_owned()),
            (":", number) => Reply::Integer(number.parse().expect("an integer")),
            ("$" | "*", "-1") => Reply::Nil,
            // No value of a run has a line break.
            ("$", _) => Reply::Text(read_line(&mut self.0).await?),
            ("*", count) => {
                let mut items = Vec::new();
                for _ in 0..count.parse().expect("the length of an array") {
                    items.push(Box::pin(self.read_reply()).await?);
                }
                Reply::Array(items)
            }
            _ => panic!("{line:?} is not a reply"),
        })
    }
}

/// A reply of the HTTP server.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub etag: Option<String>,
    /// It is empty if it is a stream of events.
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect("the body is JSON")
    }
}

/// Sends one HTTP request on a new connection. `line` is its method and its path.
pub async fn http(gateway: &InProcess, line: &str, headers: &[&str], body: &str) -> Response {
    let (response, _) = open_http(gateway, line, headers, body).await;
    response
}

async fn open_http(
    gateway: &InProcess,
    line: &str,
    headers: &[&str],
    body: &str,
) -> (Response, BufReader<Connection>) {
    let escaped = line.replace('{', "%7B").replace('}', "%7D");
    let mut request = format!("{escaped} HTTP/1.1\r\nContent-Length: {}\r\n", body.len());
    for header in headers {
        request += &format!("{header}\r\n");
    }
    request += &format!("\r\n{body}");
    let mut stream = BufReader::new(gateway.connect_http().await);
    stream.write_all(request.as_bytes()).await.expect("the connection is open");

    let first = read_line(&mut stream).await.expect("a status line");
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
    let mut etag = None;
    let mut length = 0;
    while let Some(header) = read_line(&mut stream).await {
        match header.split_once(": ") {
            Some(("etag", tag)) => etag = Some(tag.to_owned()),
            Some(("content-length", number)) => length = number.parse().expect("a length"),
            Some(_) => {}
            None => break,
        }
    }

    let response = Response { status, etag, body: read_text(&mut stream, length).await };
    trace(&format!("{line} {body} gets {response:?}"));
    (response, stream)
}

/// An event of a watch.
#[derive(Debug)]
pub struct Event {
    pub name: String,
    /// The position from which another watch can go on.
    pub id: String,
    pub data: Value,
}

/// The events of a watch over HTTP.
pub struct Events(BufReader<Connection>);

impl Events {
    /// Watches `prefix`, from now on or after the event with the id `last`.
    pub async fn open(
        gateway: &InProcess,
        prefix: &str,
        last: Option<&str>,
    ) -> Result<Self, Response> {
        let line = format!("GET /v1/watch?prefix={prefix}");
        let header = format!("Last-Event-ID: {}", last.unwrap_or_default());
        let (response, stream) = open_http(gateway, &line, &[&header], "").await;
        if response.status != 200 {
            return Err(response);
        }
        Ok(Self(stream))
    }

    /// Waits for the next event. The gateway sends each one as a chunk of its own.
    pub async fn next(&mut self) -> Event {
        let size = read_line(&mut self.0).await.expect("the watch goes on");
        let size = usize::from_str_radix(&size, 16).expect("the size of a chunk");
        let chunk = read_text(&mut self.0, size + "\r\n".len()).await;
        trace(&format!("a watch gets {chunk:?}"));

        let field = |name| {
            let value = chunk.lines().find_map(|line| line.strip_prefix(name));
            value
                .unwrap_or_else(|| panic!("watched changes: the event {chunk:?} lacks {name:?}"))
                .to_owned()
        };
        let data = serde_json::from_str(&field("data: ")).expect("the data is JSON");
        Event { name: field("event: "), id: field("id: "), data }
    }
}

/// Returns the next line without its end, or `None` if the connection is closed.
async fn read_line(stream: &mut BufReader<Connection>) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.strip_suffix("\r\n").map(str::to_owned)
}

async fn read_text(stream: &mut BufReader<Connection>, length: usize) -> String {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.expect("the reply is complete");
    String::from_utf8(bytes).expect("a reply is text")
}
