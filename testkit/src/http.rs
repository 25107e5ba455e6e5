//! A minimal blocking HTTP/1.1 client with keep-alive. It holds whole bodies in memory.
//!
//! Tests use it to populate and inspect servers without depending on the client under test.

use anyhow::{Context, Result, bail};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// The timeout for connecting, and for each read or write on the socket.
const IO_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a response body.
const BODY_LIMIT_BYTES: usize = 2 << 30;

/// An HTTP response.
#[derive(Debug, Clone, Default)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Returns the first header with the given lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the response if its status is 2xx.
    ///
    /// # Errors
    /// Fails for any other status. The error includes the status and the body.
    pub fn ok(self) -> Result<HttpResponse> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        bail!("HTTP {}: {}", self.status, self.text())
    }
}

/// A persistent connection to a server.
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<TcpStream>,
    reusable: bool,
}

impl Connection {
    /// Connects to `host:port`.
    ///
    /// # Errors
    /// Fails if the name does not resolve or the connection fails.
    pub fn open(authority: &str) -> Result<Connection> {
        let addr: SocketAddr =
            authority.to_socket_addrs().with_context(|| authority.to_string())?.next().context("no address")?;
        let stream =
            TcpStream::connect_timeout(&addr, IO_TIMEOUT).with_context(|| format!("connect to {authority}"))?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream: BufReader::new(stream), reusable: true })
    }

    /// Returns whether the connection can send another request.
    pub fn is_reusable(&self) -> bool {
        self.reusable
    }

    /// Sends a request and reads the whole response. `headers` must include `Host`.
    ///
    /// # Errors
    /// Fails if the connection breaks or the response is not valid HTTP.
    pub fn send(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(String, String)],
        body: &[u8],
    ) -> Result<HttpResponse> {
        let mut head = format!("{method} {target} HTTP/1.1\r\n");
        for (name, value) in headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &format!("content-length: {}\r\n\r\n", body.len());
        self.reusable = false;
        let socket = self.stream.get_mut();
        socket.write_all(head.as_bytes())?;
        socket.write_all(body)?;
        let response = self.receive(method == "HEAD")?;
        self.reusable = response.header("connection").is_none_or(|v| !v.eq_ignore_ascii_case("close"));
        Ok(response)
    }

    fn receive(&mut self, head_only: bool) -> Result<HttpResponse> {
        let status = loop {
            let line = self.line()?;
            let status: u16 = line.split(' ').nth(1).and_then(|s| s.parse().ok()).context("no HTTP status line")?;
            if status != 100 {
                break status;
            }
            while !self.line()?.is_empty() {}
        };
        let mut response = HttpResponse { status, ..HttpResponse::default() };
        loop {
            let line = self.line()?;
            if line.is_empty() {
                break;
            }
            let (name, value) = line.split_once(':').context("a response header has no colon")?;
            response.headers.push((name.to_ascii_lowercase(), value.trim().to_string()));
        }
        if head_only || status == 204 || status == 304 {
            return Ok(response);
        }
        if response.header("transfer-encoding").is_some_and(|v| v.eq_ignore_ascii_case("chunked")) {
            loop {
                let line = self.line()?;
                let size =
                    usize::from_str_radix(line.split(';').next().unwrap_or("").trim(), 16).context("chunk size")?;
                self.take(size, &mut response.body)?;
                self.line()?;
                if size == 0 {
                    return Ok(response);
                }
            }
        }
        match response.header("content-length") {
            Some(v) => {
                let size = v.parse().context("content-length")?;
                self.take(size, &mut response.body)?;
            }
            None => {
                self.stream.read_to_end(&mut response.body)?;
            }
        }
        Ok(response)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            bail!("the server closed the connection");
        }
        Ok(line.trim_end_matches(['\r', '\n']).to_string())
    }

    fn take(&mut self, size: usize, body: &mut Vec<u8>) -> Result<()> {
        if body.len() + size > BODY_LIMIT_BYTES {
            bail!("the response body is larger than {BODY_LIMIT_BYTES} bytes");
        }
        let start = body.len();
        body.resize(start + size, 0);
        self.stream.read_exact(&mut body[start..])?;
        Ok(())
    }
}

/// Sends an unsigned request to `http://host:port/path?query` on a new connection.
///
/// # Errors
/// See [`Connection::send`].
pub fn request(method: &str, url: &str, body: &[u8]) -> Result<HttpResponse> {
    request_with(method, url, &[], body)
}

/// Like [`request`], with further headers.
///
/// # Errors
/// See [`Connection::send`].
pub fn request_with(method: &str, url: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<HttpResponse> {
    let rest = url.strip_prefix("http://").context("only http:// URLs are supported")?;
    let slash = rest.find('/').unwrap_or(rest.len());
    let (authority, target) = (&rest[..slash], &rest[slash..]);
    let usual = [("host", authority), ("connection", "close")];
    let headers =
        Vec::from_iter(usual.iter().chain(headers).map(|(name, value)| (name.to_string(), value.to_string())));
    Connection::open(authority)?.send(method, if target.is_empty() { "/" } else { target }, &headers, body)
}
