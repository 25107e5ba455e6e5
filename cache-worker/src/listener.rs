//! Accepts and authenticates TCP and Unix socket connections, and passes them to [`crate::conn`].

use crate::conn;
use crate::server::Server;
use crate::socket::WriteHalf;
use efc_common::error::Context;
use efc_common::net::{SocketPath, connect_unix};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_trust::role::Standing;
use efc_trust::stream::Halves;
use efc_trust::{Peer, Role};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixSocket, UnixStream};

/// The send buffer size for Unix sockets, which the kernel does not tune automatically.
const UNIX_BUFFER_BYTES: usize = 2 << 20;
/// The number of connections to the Unix socket that may wait to be accepted.
const UNIX_BACKLOG: u32 = 4096;
/// The delay after `accept` fails, typically because descriptors or memory ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Server {
    /// Spawns a task that accepts TCP connections until `tasks` is cancelled.
    pub(crate) fn listen_tcp(self: &Arc<Self>, listener: TcpListener, tasks: &TaskGroup) {
        let me = self.clone();
        let group = tasks.clone();
        tasks.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((s, _)) => me.admit(Socket::Tcp(s), &group),
                    Err(e) => pause(&e).await,
                }
            }
        });
    }

    /// Spawns a task that accepts Unix socket connections until `tasks` is cancelled.
    pub(crate) fn listen_unix(self: &Arc<Self>, listener: UnixListener, tasks: &TaskGroup) {
        let me = self.clone();
        let group = tasks.clone();
        tasks.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((s, _)) => me.admit(Socket::Unix(s), &group),
                    Err(e) => pause(&e).await,
                }
            }
        });
    }

    fn admit(self: &Arc<Self>, socket: Socket, tasks: &TaskGroup) {
        let Some(open) = self.begin_connection() else { return };
        let me = self.clone();
        tasks.spawn(async move {
            let _open = open;
            match socket {
                Socket::Tcp(s) => me.serve_tcp(s).await,
                Socket::Unix(s) => {
                    let socket = socket2::SockRef::from(&s);
                    // Ignore errors, because a smaller buffer only causes extra wake-ups.
                    let _ = socket.set_send_buffer_size(UNIX_BUFFER_BYTES);
                    let (r, w) = s.into_split();
                    conn::serve(me, r, WriteHalf::Unix(w), Peer::LOCAL).await;
                }
            }
        });
    }

    /// Authenticates a TCP peer and serves its connection.
    async fn serve_tcp(self: Arc<Self>, s: TcpStream) {
        // Without this option, small replies wait for an acknowledgement. A failure is not fatal.
        let _ = s.set_nodelay(true);
        // Give up if the peer has disconnected.
        let Ok(ip) = s.peer_addr().map(|a| a.ip().to_canonical()) else { return };
        let Some(mut arrival) = self.trust.admit(&s) else { return };
        let accepted = self.trust.accept_in_time(s, false, &mut arrival).await;
        drop(arrival);
        let stream = match accepted {
            Ok(known) => known,
            Err(e) => {
                if e.is(Kind::PermissionDenied) {
                    self.trust.refused(Some(ip), &e);
                }
                return conn::record_refusal("handshake", &e);
            }
        };
        let peer = stream.peer().clone();
        match stream.split() {
            Halves::Clear(r, w) => self.serve_peer(r, WriteHalf::Tcp(w), peer).await,
            Halves::Tls(r, w) => self.serve_peer(r, WriteHalf::Tls(w), peer).await,
        }
    }

    /// Serves a TCP peer, or tells it why it may not send any request.
    async fn serve_peer(self: Arc<Self>, r: impl AsyncRead + Unpin + Send + 'static, w: WriteHalf, peer: Peer) {
        if peer.is_one_of(&Role::ALL) {
            return conn::serve(self, r, w, peer).await;
        }
        let e = if peer.standing == Standing::Unauthenticated {
            let text = "this worker requires a certificate from its cluster; pass --pki DIR";
            let e = Error::new(Kind::PermissionDenied, text);
            self.trust.refused(peer.ip, &e);
            e
        } else {
            self.trust.refused_role(&peer, "a worker")
        };
        conn::reject(w, &e).await;
    }
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

async fn pause(e: &io::Error) {
    tracing::warn!(error = %e, "cannot accept a data-plane connection; check the file descriptor limit (ulimit -n)");
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Listens on `addr`, given as `host:port`. Port 0 picks a free port.
pub(crate) async fn bind_tcp(addr: &str) -> Result<TcpListener> {
    efc_common::net::listen(addr)
        .await
        .context(format!("cannot listen on {addr}; choose another --listen or --http address"))
}

/// The file of a Unix socket that only the worker's own user can open. The file is removed on drop.
pub(crate) struct UnixSocketFile {
    pub(crate) path: PathBuf,
}

impl Drop for UnixSocketFile {
    fn drop(&mut self) {
        // The file may already be gone.
        let _ = fs_err::remove_file(&self.path);
    }
}

/// Listens on a Unix socket. Replaces a socket left behind by a dead worker, but fails if the
/// socket is still in use.
pub(crate) async fn bind_unix(path: &Path) -> Result<(UnixListener, UnixSocketFile)> {
    let named = |e: Error| e.with("unix", path.display());
    if fs_err::symlink_metadata(path).is_ok() {
        if connect_unix(path).await.is_ok() {
            return Err(named(Error::new(
                Kind::AlreadyExists,
                "another process serves this socket; choose another --unix path",
            )));
        }
        fs_err::remove_file(path).context("replace the old socket").map_err(named)?;
    }
    // Listen only after the permissions are set, so that the umask cannot let other users in. Bind
    // under a temporary name, so that clients do not find the socket before that.
    let hidden = path.with_extension(format!("new-{}", std::process::id()));
    let socket = UnixSocket::new_stream()?;
    SocketPath::new(&hidden)
        .and_then(|short| socket.bind(&short))
        .context("cannot listen on the unix socket")
        .map_err(named)?;
    let temp_file = UnixSocketFile { path: hidden.clone() };
    fs_err::set_permissions(&hidden, std::fs::Permissions::from_mode(0o600)).context("chmod socket").map_err(named)?;
    let listener = socket.listen(UNIX_BACKLOG).context("cannot listen on the unix socket").map_err(named)?;
    fs_err::rename(&hidden, path).context("rename socket").map_err(named)?;
    drop(temp_file);
    Ok((listener, UnixSocketFile { path: path.into() }))
}
