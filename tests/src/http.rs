//! A minimal HTTP client for servers on loopback.

use std::io::{self, Read, Write};
use std::net::TcpStream;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

/// Sends a GET request.
pub fn get(port: u16, path: &str) -> io::Result<Answer> {
    get_over(TcpStream::connect(("127.0.0.1", port))?, path, None)
}

/// Sends a GET request with a bearer token.
pub fn get_as(port: u16, path: &str, token: &str) -> io::Result<Answer> {
    get_over(TcpStream::connect(("127.0.0.1", port))?, path, Some(token))
}

/// Sends a GET request over an existing connection.
pub fn get_over(stream: impl Read + Write, path: &str, token: Option<&str>) -> io::Result<Answer> {
    get_with(stream, path, token.map(|token| format!("Bearer {token}")).as_deref())
}

/// Sends a GET request with an arbitrary `Authorization` header.
pub fn get_with(stream: impl Read + Write, path: &str, authorization: Option<&str>) -> io::Result<Answer> {
    let header = authorization.map(|value| format!("Authorization: {value}\r\n")).unwrap_or_default();
    ask(stream, &format!("GET {path} HTTP/1.0\r\n{header}\r\n"))
}

/// Sends a PUT request, optionally with a bearer token.
pub fn put_as(port: u16, path: &str, text: &str, token: Option<&str>) -> io::Result<Answer> {
    let header = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    let head = format!("PUT {path} HTTP/1.0\r\nContent-Length: {}\r\n{header}\r\n", text.len());
    ask(TcpStream::connect(("127.0.0.1", port))?, &(head + text))
}

fn ask(mut stream: impl Read + Write, request: &str) -> io::Result<Answer> {
    // Use a single write, because the server may respond before it has read the whole request.
    stream.write_all(request.as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let answer = status.zip(text.split_once("\r\n\r\n"));
    let (status, (_, body)) = answer.ok_or_else(|| io::Error::other(format!("invalid HTTP response: {text:?}")))?;
    Ok(Answer { status, body: body.to_owned() })
}
