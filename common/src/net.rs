//! Opens listeners that work on hosts with IPv4, with IPv6 and with both.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1024;

/// Listens on `address`, which is `host:port`. The host `[::]` means all addresses of both
/// families, and those of IPv4 if the kernel has no IPv6.
///
/// # Errors
/// Returns the error of the name's lookup or of the socket.
pub async fn listen(address: &str) -> io::Result<TcpListener> {
    let all = match address.parse() {
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => all,
        _ => return TcpListener::bind(address).await,
    };
    let socket = match TcpSocket::new_v6() {
        Err(e) if e.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) => {
            return TcpListener::bind((Ipv4Addr::UNSPECIFIED, all.port())).await;
        }
        socket => socket?,
    };
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(all.into())?;
    socket.listen(BACKLOG)
}
