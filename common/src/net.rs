//! Finds the addresses of sockets that work on any host: with IPv4, IPv6 or both, and with
//! directories of any depth.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1024;
/// The room in `sun_path` (see `unix(7)`).
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// A path to a Unix socket that fits into an address for as long as this value lives.
pub struct SocketPath {
    short: PathBuf,
    _dir: Option<fs_err::File>,
}

impl SocketPath {
    /// Leads through a descriptor of the directory if `path` is too long, as below a deep home.
    ///
    /// # Errors
    /// Fails if that directory cannot be opened.
    pub fn new(path: &Path) -> io::Result<SocketPath> {
        let parts = path.parent().zip(path.file_name()).filter(|_| path.as_os_str().len() > SOCKET_PATH_BYTES_MAX);
        let Some((dir, name)) = parts else { return Ok(SocketPath { short: path.into(), _dir: None }) };
        let dir = fs_err::File::open(dir)?;
        Ok(SocketPath { short: Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name), _dir: Some(dir) })
    }
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.short
    }
}

/// Connects to the Unix socket at a `path` of any length.
///
/// # Errors
/// Returns the socket's error.
pub async fn connect_unix(path: &Path) -> io::Result<tokio::net::UnixStream> {
    let short = SocketPath::new(path)?;
    tokio::net::UnixStream::connect(&short).await
}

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
