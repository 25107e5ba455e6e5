//! Keeps all connections to a NAS on one of its nodes.
//!
//! A name can resolve to another node each time. Each node has its own sessions and its own write
//! verifier, so connections to several would look like a server that keeps restarting.

use efc_common::{Error, Kind, Result};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// How long a node must be unreachable before the name is resolved again. A restart takes less.
const MOVE_AFTER: Duration = Duration::from_secs(10);

/// The node to which connections go.
struct ChosenNode {
    address: SocketAddr,
    failing_since: Option<Instant>,
}

/// One port of a NAS. Its clones and its other ports use the same node.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// The text `host:port`.
    address: String,
    node: Arc<Mutex<Option<ChosenNode>>>,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl Endpoint {
    pub(super) fn new(address: &str) -> Endpoint {
        Endpoint { address: address.into(), node: Arc::default() }
    }

    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(&self.address, |(host, _)| host)
    }

    pub(super) fn with_port(&self, port: u16) -> Endpoint {
        Endpoint { address: format!("{}:{port}", self.host()), node: self.node.clone() }
    }

    /// Opens a connection. All errors are retryable, because DNS can fail for a moment too.
    pub(super) async fn connect(&self, limit: Duration) -> Result<TcpStream> {
        let mut node = self.node.lock().await;
        node.take_if(|node| node.failing_since.is_some_and(|since| since.elapsed() >= MOVE_AFTER));
        let Some(mut address) = node.as_ref().map(|node| node.address) else {
            let (address, stream) = self.choose(limit).await?;
            *node = Some(ChosenNode { address, failing_since: None });
            return Ok(stream);
        };
        drop(node);
        let port = self.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        address.set_port(port.unwrap_or(address.port()));
        let begun = Instant::now();
        let stream = self.connect_to(address, limit).await;
        if let Some(node) = self.node.lock().await.as_mut().filter(|node| node.address.ip() == address.ip()) {
            node.failing_since = if stream.is_ok() { None } else { node.failing_since.or(Some(begun)) };
        }
        stream
    }

    /// Connects to the first of the name's addresses that answers.
    async fn choose(&self, limit: Duration) -> Result<(SocketAddr, TcpStream)> {
        let found = self.within(limit, lookup_host(&self.address)).await.map_err(|e| {
            let text = format!("cannot find the address of {self}; is the host name right?");
            Error::new(Kind::Unavailable, text).caused_by(e)
        })?;
        let mut last = Error::new(Kind::Unavailable, format!("the name {self} has no address"));
        for address in found {
            match self.connect_to(address, limit).await {
                Ok(stream) => return Ok((address, stream)),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    async fn connect_to(&self, address: SocketAddr, limit: Duration) -> Result<TcpStream> {
        let stream = self.within(limit, dial(address)).await.map_err(|e| {
            let text = format!("cannot connect to {self}; is the host right and the port open?");
            Error::new(Kind::Unavailable, text).caused_by(e)
        })?;
        stream.set_nodelay(true)?;
        let keepalive = socket2::TcpKeepalive::new()
            .with_time(Duration::from_secs(20))
            .with_interval(Duration::from_secs(5))
            .with_retries(4);
        socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        Ok(stream)
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = std::io::Result<T>>) -> Result<T> {
        let late = |_| Error::new(Kind::Timeout, format!("{self} did not answer within {limit:?}"));
        Ok(timeout(limit, work).await.map_err(late)??)
    }
}

/// Connects from a reserved port (below 1024) if permitted, because many servers default to
/// `secure` exports. After 64 such ports, it takes any.
async fn dial(to: SocketAddr) -> std::io::Result<TcpStream> {
    use std::io::ErrorKind as K;
    let start = rand::random_range(0..400u16);
    for i in 0..64u16 {
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        let mut from = to;
        from.set_ip(if to.is_ipv4() { [0u8; 4].into() } else { [0u16; 8].into() });
        from.set_port(1023 - (start + i) % 400);
        match socket.bind(from) {
            Ok(()) => {}
            Err(e) if e.kind() == K::AddrInUse => continue,
            Err(_) => break,
        }
        match socket.connect(to).await {
            Err(e) if matches!(e.kind(), K::AddrInUse | K::AddrNotAvailable) => continue,
            other => return other,
        }
    }
    TcpStream::connect(to).await
}
