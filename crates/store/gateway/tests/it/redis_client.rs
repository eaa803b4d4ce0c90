//! A Redis client that shows replies as they are on the wire.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

/// The time limit for a reply.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Redis(pub(crate) BufReader<TcpStream>);

/// Encodes a command.
pub(crate) fn encode(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
    }
    bytes
}

impl Redis {
    pub(crate) async fn connect(addr: SocketAddr) -> Self {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends the words of `line`, which may have shell quotes, and returns the reply.
    pub(crate) async fn call(&mut self, line: &str) -> String {
        self.try_call(line).await.expect("the connection is open")
    }

    /// Like [`call`](Self::call), but returns `None` if the connection breaks.
    pub(crate) async fn try_call(&mut self, line: &str) -> Option<String> {
        self.0.write_all(&encode(&shlex::split(line).unwrap())).await.ok()?;
        self.reply().await
    }

    /// Sends all `lines` at once, and returns their replies.
    pub(crate) async fn pipeline(&mut self, lines: &[impl AsRef<str>]) -> Vec<String> {
        let commands = lines.iter().map(|line| encode(&shlex::split(line.as_ref()).unwrap()));
        self.send(&commands.flatten().collect::<Vec<_>>()).await;
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.reply().await.expect("the connection is open"));
        }
        replies
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Returns the next reply, such as `+OK`, `$-1` or `*2 :1 $value`, or `None` once the server has
    /// closed the connection. A string loses its length, and its special bytes are escaped.
    pub(crate) async fn reply(&mut self) -> Option<String> {
        timeout(TIMEOUT, self.read_reply()).await.expect("the server replies").ok()
    }

    async fn read_reply(&mut self) -> io::Result<String> {
        let mut items = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await?;
            let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;

            let mut item = line.to_owned();
            match (&line[..1], line[1..].parse::<usize>()) {
                ("*" | "~", Ok(count)) => missing += count,
                ("%", Ok(count)) => missing += 2 * count,
                (kind @ ("$" | "="), Ok(length)) => {
                    let mut bytes = vec![0; length + 2];
                    self.0.read_exact(&mut bytes).await?;
                    let text = bytes.strip_suffix(b"\r\n").expect("a string ends its line");
                    item = format!("{kind}{}", text.escape_ascii()).replace(' ', "\\x20");
                    // The string `-1` must not look like nil.
                    if item == "$-1" {
                        item = "$\\x2d1".into();
                    }
                }
                _ => {}
            }

            items.push(item);
            missing -= 1;
        }
        Ok(items.join(" "))
    }
}
