//! A WebSocket client for the JSON gateway. It writes the handshake itself, so that a test can vary it.

use std::io::{self, Read, Write};

use serde_json::Value;
use tungstenite::protocol::Role;
use tungstenite::{Message, WebSocket};

/// The headers of a valid handshake. The key is the example of RFC 6455.
const HEADERS: [(&str, &str); 5] = [
    ("Host", "one.host"),
    ("Connection", "Upgrade"),
    ("Upgrade", "websocket"),
    ("Sec-WebSocket-Version", "13"),
    ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
];

/// A connection on which a WebSocket has been requested.
#[derive(Debug)]
pub struct WebSocketClient<S> {
    /// The status line of the response, followed by its sorted headers with lowercase names, except `date`.
    pub head: Vec<String>,
    /// The WebSocket. It is usable only if the status is 101.
    pub socket: WebSocket<S>,
}

impl<S: Read + Write> WebSocketClient<S> {
    /// Sends a handshake and reads the head of the response. `request` is the method and the path, such as
    /// `GET /v3/watch`. `headers` are added to those of a valid handshake, or replace them.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error. A rejected handshake is not an error.
    pub fn open(mut stream: S, request: &str, headers: &[(&str, &str)]) -> io::Result<WebSocketClient<S>> {
        let defaults = HEADERS.iter().filter(|(name, _)| headers.iter().all(|(other, _)| other != name));
        let lines: String =
            defaults.chain(headers).map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        stream.write_all(format!("{request} HTTP/1.1\r\n{lines}\r\n").as_bytes())?;
        stream.flush()?;
        let (mut text, mut byte) = (String::new(), [0]);
        while !text.ends_with("\r\n\r\n") {
            stream.read_exact(&mut byte)?;
            text.push(byte[0].into());
        }
        let normalize = |line: &str| match line.split_once(':') {
            Some((name, value)) => format!("{}:{value}", name.to_ascii_lowercase()),
            None => line.to_owned(),
        };
        let mut head: Vec<_> =
            text.trim_end().lines().map(normalize).filter(|line| !line.starts_with("date:")).collect();
        head[1..].sort();
        Ok(WebSocketClient { head, socket: WebSocket::from_raw_socket(stream, Role::Client, None) })
    }

    /// Sends a message.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the WebSocket is closed.
    pub fn send(&mut self, message: impl Into<Message>) -> io::Result<()> {
        self.socket.send(message.into()).map_err(io::Error::other)
    }

    /// Receives a text message as JSON. Any other message is returned as a string that describes it.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, if the WebSocket is closed, or if a text message is not one line of JSON.
    pub fn receive(&mut self) -> io::Result<Value> {
        match self.socket.read().map_err(io::Error::other)? {
            Message::Text(text) if text.contains('\n') => Err(io::Error::other("a message has a newline")),
            Message::Text(text) => Ok(serde_json::from_str(&text)?),
            other => Ok(Value::String(format!("{other:?}"))),
        }
    }

    /// Waits for further bytes, and returns whether the server has closed the connection instead.
    pub fn is_closed_by_server(&mut self) -> bool {
        matches!(self.socket.get_mut().read(&mut [0]), Ok(0))
    }
}
