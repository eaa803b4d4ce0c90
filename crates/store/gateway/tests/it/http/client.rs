//! An HTTP client that sends exactly the given bytes, so that tests can break the rules.

use std::net::SocketAddr;

use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::fixture::TIMEOUT;

pub struct Http {
    pub stream: BufReader<TcpStream>,
    /// Header lines for every request.
    pub headers: String,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

pub struct Event {
    pub name: String,
    pub id: String,
    pub data: Value,
}

impl Http {
    pub async fn connect(addr: SocketAddr) -> Self {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream: BufReader::new(stream), headers: format!("Host: {addr}\r\n") }
    }

    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
    }

    pub async fn call(&mut self, line: &str, body: impl AsRef<[u8]>) -> Reply {
        self.call_with(line, "", body).await
    }

    /// Sends `line`, as in `GET /`, with one more `header` unless that is empty.
    pub async fn call_with(&mut self, line: &str, header: &str, body: impl AsRef<[u8]>) -> Reply {
        let body = body.as_ref();
        let end = if header.is_empty() { "" } else { "\r\n" };
        let headers = format!("{}{header}{end}Content-Length: {}", self.headers, body.len());
        self.send([format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes(), body].concat())
            .await;
        self.reply().await
    }

    pub async fn txn(&mut self, body: Value) -> Reply {
        self.call("POST /v1/txn", body.to_string()).await
    }

    /// Returns the next line without its end, or `None` if the server has closed the connection.
    pub async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = timeout(TIMEOUT, self.stream.read_line(&mut line)).await.expect("no answer");
        read.is_ok_and(|count| count > 0).then(|| line.trim_end().to_owned())
    }

    pub async fn reply(&mut self) -> Reply {
        let status = self.line().await.expect("closed without a reply")[9..12].parse().unwrap();
        let mut reply = Reply { status, headers: Vec::new(), body: Vec::new() };
        while let Some((name, value)) = self.line().await.unwrap().split_once(": ") {
            reply.headers.push((name.to_owned(), value.to_owned()));
        }
        reply
            .body
            .resize(reply.header("content-length").map_or(0, |length| length.parse().unwrap()), 0);
        self.stream.read_exact(&mut reply.body).await.unwrap();
        reply
    }

    /// Returns the next event of a watch, or `None` at the last chunk. Each chunk is one event.
    pub async fn event(&mut self) -> Option<Event> {
        let mut event = Event { name: String::new(), id: String::new(), data: Value::Null };
        loop {
            let line = self.line().await.expect("closed before the last chunk");
            match line.split_once(": ") {
                Some(("event", name)) => event.name = name.into(),
                Some(("id", id)) => event.id = id.into(),
                Some((_, data)) => break event.data = serde_json::from_str(data).unwrap(),
                None if line == "0" => return None,
                None => {}
            }
        }
        Some(event)
    }

    /// Returns the next event that is not a `progress`.
    pub async fn change(&mut self) -> Event {
        let find = async {
            loop {
                let event = self.event().await.expect("the watch has ended");
                if event.name != "progress" {
                    return event;
                }
            }
        };
        timeout(TIMEOUT, find).await.expect("no change")
    }
}

impl Reply {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Checks the status, and returns the body as JSON.
    #[track_caller]
    pub fn json(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{:.300}", String::from_utf8_lossy(&self.body));
        assert_eq!(self.header("content-type"), Some("application/json"));
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Checks that this is an error whose message has `part`.
    #[track_caller]
    pub fn assert_error(&self, status: u16, part: &str) {
        let message = self.json(status)["error"].as_str().unwrap().to_owned();
        assert!(message.contains(part) && message.len() < 400, "{message:.500}");
    }
}
