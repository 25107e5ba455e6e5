//! The client and server sides of a mount's control socket.
//!
//! Commands such as `efc stats`, `efc umount`, `efc upgrade` and `efc warmup` use this socket to
//! reach the mount process. Its path is `/run/efc/HASH.sock` (mode 0600), where HASH is derived
//! from the mountpoint.
//!
//! A request is one line of JSON with a bounded length, and the reply is usually one line too. A
//! command that reports progress sends several lines, the last of which contains `done` or `error`.

use crate::dirs::{run_dir, shared_mounts};
use crate::kernel::Mount;
use efc_common::id::{ContentId, hex};
use efc_common::net::{SocketPath, connect_unix};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_vfs::Dirty;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tracing::warn;

/// The extension of the sockets that `efc flush` uses.
const SYNC_EXTENSION: &str = "sync";
/// Maximum length of a request line, in bytes.
const LINE_BYTES_MAX: u64 = 32 << 20;
/// How long a client waits for each reply line.
///
/// A mount that waits for uploads sends a line every minute.
const REPLY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a client may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to a mount process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cmd", rename_all = "snake_case")]
pub enum Request {
    /// Identifies the process that serves this mount.
    Status,
    /// Returns the mount's counters.
    Stats,
    /// Returns the most recent log lines.
    Logs,
    /// Collects the diagnostics for a bug report.
    Bundle,
    /// Explains why reads of a path are slow.
    Why {
        /// The path, relative to the mount's root.
        path: String,
    },
    /// Returns metrics in the Prometheus text format.
    Metrics,
    /// Invalidates the cached metadata of a path and everything below it.
    Refresh {
        /// The path, relative to the mount's root. An empty path selects the whole mount.
        path: String,
        /// Whether a mount of the latest snapshot moves to a newer one. If not, the reply names any
        /// newer snapshot or commit.
        advances: bool,
    },
    /// Lists the files with changes that the origin does not have yet.
    Dirty {
        /// A file whose changes should be discarded, relative to the mount's root.
        discard: Option<String>,
        /// The UIDs of pods that have ended. The mount flushes the open files that they changed.
        ended: Vec<String>,
    },
    /// Waits until the files that have been closed are at the origin.
    Sync,
    /// Returns the history of this mount's processes, such as crashes and upgrades.
    History,
    /// Waits for the result of an imminent unmount. In the reply, `missing` is null if all writes
    /// reached the origin. Otherwise `missing` explains why some were lost.
    End,
    /// Changes options of the running mount (see [`efc_source::options::all_live`]). The changes
    /// also apply to any process that later takes the mount over.
    Set {
        /// The options in `-o` syntax, one per element.
        options: Vec<String>,
    },
    /// Hands the mount over to a new process. The reply is sent after the attempt, and the result
    /// is recorded in the history.
    Upgrade {
        /// The id of this upgrade in the history, chosen by the caller.
        id: u64,
        /// The path of the new executable. Defaults to that of the current mount process.
        program: Option<PathBuf>,
        /// Mount options (`name=value`) to append to the current ones.
        options: Vec<String>,
    },
    /// Loads files into the workers' cache. The replies report progress, and the last one contains
    /// `done`.
    Warm {
        /// Files or directories, relative to the mount's root. Directories are loaded recursively.
        paths: Vec<String>,
        /// The ranges to load of each path, in the order of `paths`. Without them, files are loaded
        /// whole.
        #[serde(default)]
        ranges: Vec<Vec<Range<u64>>>,
        /// The name of a trace. Only what it has recorded below `paths` is loaded.
        trace: Option<String>,
        /// How many workers should hold each block. A script may leave this out.
        #[serde(default)]
        replicas: u32,
    },
}

impl Request {
    /// Returns a copy of this request with `root` prepended to its paths.
    fn prefixed_with(&self, root: &Path) -> Request {
        let root = root.to_string_lossy();
        let join = |path: &String| format!("{}/{path}", root.trim_matches('/')).trim_matches('/').to_string();
        match self.clone() {
            Request::Refresh { path, advances } => Request::Refresh { path: join(&path), advances },
            Request::Why { path } => Request::Why { path: join(&path) },
            Request::Dirty { discard, ended } => Request::Dirty { discard: discard.as_ref().map(join), ended },
            Request::Warm { paths, ranges, trace, replicas } => {
                Request::Warm { paths: paths.iter().map(join).collect(), ranges, trace, replicas }
            }
            other => other,
        }
    }
}

/// The reply to [`Request::Dirty`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DirtyReply {
    /// The dirty files.
    pub files: Vec<Dirty>,
    /// The closed files that have lost their names or their changes, until `sync` reports that.
    pub lost: Vec<Dirty>,
    /// The major and minor number of the mount.
    pub device: Option<(u32, u32)>,
    /// The PersistentVolume, if the mount serves only one.
    pub volume: String,
}

/// Handles control requests.
pub trait Handler: Send + Sync + 'static {
    /// Sends one or more replies to `out`.
    ///
    /// The connection closes when this returns. If the client disconnects first, `out` is closed.
    fn handle(&self, request: Request, out: mpsc::Sender<serde_json::Value>) -> futures::future::BoxFuture<'_, ()>;
}

/// Returns the directory of the shared mount whose private mount point is `mountpoint`, if it is
/// one (see [`crate::shared`]).
pub(crate) fn shared_dir_of(mountpoint: &Path) -> Option<&Path> {
    let dir = mountpoint.parent()?;
    (mountpoint.file_name()? == "mnt" && dir.parent()? == shared_mounts()).then_some(dir)
}

/// Returns the control socket of `mountpoint`, which must be absolute and free of symbolic links.
pub fn socket_path(mountpoint: &Path) -> PathBuf {
    use std::os::unix::ffi::OsStrExt;
    let hash = ContentId::of(&[b"mountpoint", mountpoint.as_os_str().as_bytes()]);
    run_dir().join(format!("{}.sock", hex(&hash.0[..8])))
}

/// Removes a listening socket's file on drop, unless another socket has replaced it.
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Takes ownership of the socket file at `path`.
    ///
    /// # Errors
    /// Fails if the file does not exist.
    pub fn new(path: &Path) -> std::io::Result<SocketFile> {
        Ok(SocketFile { inode: fs_err::metadata(path)?.ino(), path: path.into() })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs_err::metadata(&self.path).is_ok_and(|m| m.ino() == self.inode) {
            // It does not matter if the file is already gone.
            let _ = fs_err::remove_file(&self.path);
        }
    }
}

/// Serves control requests for `mountpoint` in the background.
///
/// # Errors
/// Fails if the socket cannot be created.
pub fn listen(mountpoint: &Path, handler: Arc<dyn Handler>, tasks: &TaskGroup) -> Result<SocketFile> {
    let path = socket_path(mountpoint);
    let dir = run_dir();
    fs_err::create_dir_all(&dir)?;
    // Bind to a temporary name and rename it, which atomically replaces the socket of an earlier
    // mount process. The temporary name may exist, because pids are not unique across containers.
    let fresh = path.with_extension(format!("{}.new", std::process::id()));
    let _ = fs_err::remove_file(&fresh);
    let listener = SocketPath::new(&fresh)
        .and_then(|short| UnixListener::bind(&short))
        .map_err(|e| Error::from(e).with("socket", fresh.display()))?;
    fs_err::set_permissions(&fresh, std::fs::Permissions::from_mode(0o600))?;
    let mut file = SocketFile::new(&fresh)?;
    fs_err::rename(&fresh, &path)?;
    file.path = path;
    accept(listener, handler, tasks);
    Ok(file)
}

/// Creates a socket for `efc flush`. Uploads can outlast the mount point, so the socket has a name
/// of its own.
pub(crate) fn bind_for_sync() -> Result<OwnedFd> {
    let path = run_dir().join(format!("{:016x}.{SYNC_EXTENSION}", rand::random::<u64>()));
    let bind = || {
        fs_err::create_dir_all(run_dir())?;
        let listener = std::os::unix::net::UnixListener::bind(&SocketPath::new(&path)?)?;
        fs_err::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true).map(|()| listener.into())
    };
    bind().map_err(|e| Error::from(e).with("socket", path.display()))
}

/// Serves a socket from [`bind_for_sync`] in the background, and returns its path.
pub(crate) fn listen_for_sync(socket: OwnedFd, handler: Arc<dyn Handler>, tasks: &TaskGroup) -> Result<PathBuf> {
    let listener = UnixListener::from_std(socket.into())?;
    let path = run_dir().join(listener.local_addr()?.as_pathname().and_then(Path::file_name).unwrap_or_default());
    accept(listener, handler, tasks);
    Ok(path)
}

fn accept(listener: UnixListener, handler: Arc<dyn Handler>, tasks: &TaskGroup) {
    let group = tasks.clone();
    tasks.spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let handler = handler.clone();
                    let tasks = group.clone();
                    group.spawn_graceful(async move {
                        tokio::select! {
                            // Poll the request first, so that a finished reply is still sent during
                            // shutdown.
                            biased;
                            served = serve(stream, handler) => {
                                if let Err(e) = served {
                                    warn!(error = %e, "control request failed");
                                }
                            }
                            () = tasks.stopped() => {}
                        }
                    });
                }
                Err(e) => {
                    warn!(error = %e, "cannot accept a connection on the control socket");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }
        }
    });
}

async fn serve(stream: UnixStream, handler: Arc<dyn Handler>) -> Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut reader = BufReader::new(read.take(LINE_BYTES_MAX));
    let n = tokio::time::timeout(REQUEST_TIMEOUT, reader.read_line(&mut line))
        .await
        .map_err(|_| Error::new(Kind::Timeout, "the control client sent no request"))??;
    if n == 0 {
        return Ok(());
    }
    let request: Request = match serde_json::from_str(&line) {
        Ok(r) => r,
        Err(e) => {
            let reply = serde_json::json!({ "error": format!("request is not understood: {e}") });
            return send(&mut write, &reply).await;
        }
    };
    let (tx, mut rx) = mpsc::channel(16);
    let work = handler.handle(request, tx);
    let pump = async move {
        while let Some(value) = rx.recv().await {
            if send(&mut write, &value).await.is_err() {
                // The client disconnected. Dropping the receiver notifies the handler.
                return;
            }
        }
    };
    // Poll the handler first, so that its replies are sent in the same wakeup.
    futures::join!(work, pump);
    Ok(())
}

async fn send(write: &mut tokio::net::unix::OwnedWriteHalf, value: &serde_json::Value) -> Result<()> {
    let mut line = value.to_string();
    line.push('\n');
    Ok(write.write_all(line.as_bytes()).await?)
}

/// Returns whether `path` is an EFC mountpoint. This never accesses the mount itself, so it is safe
/// to call on a hung mount.
pub fn is_mount(path: &Path) -> bool {
    socket_path(path).exists() || find_shared_mount(path).is_some()
}

/// Returns whether this process may use the control socket of `mountpoint`. If not, it can still
/// send [`crate::questions`].
pub fn may_control(mountpoint: &Path) -> bool {
    let mount = find_shared_mount(mountpoint).map_or_else(|| mountpoint.into(), |(shared, _)| shared);
    rustix::fs::access(socket_path(&mount), rustix::fs::Access::WRITE_OK).is_ok()
}

/// Returns the shared mount behind a `subpath=` mount, if that serves other mounts too.
pub(crate) fn shared_with_others(mountpoint: &Path) -> Option<PathBuf> {
    let (shared, _) = find_shared_mount(mountpoint)?;
    let places = Mount::existing(mountpoint).ok()?.mountpoints().ok()?;
    places.iter().any(|(place, _)| place != mountpoint && *place != shared).then_some(shared)
}

/// Resolves a `subpath=` mount, which is a bind mount of one directory of a shared mount. Returns
/// the shared mountpoint and that directory, or `None` for any other kind of mount.
fn find_shared_mount(mountpoint: &Path) -> Option<(PathBuf, PathBuf)> {
    if socket_path(mountpoint).exists() {
        return None;
    }
    let mount = Mount::existing(mountpoint).ok()?;
    let places = mount.mountpoints().ok()?;
    let (_, root) = places.iter().rev().find(|(place, _)| place == mountpoint)?;
    let shared = || places.iter().map(|(place, _)| place).find(|place| shared_dir_of(place).is_some()).cloned();
    Some((mount.below_view().map(|image| image.mountpoint().into()).or_else(shared)?, root.clone()))
}

/// A running mount, as described by its reply to [`Request::Status`].
#[derive(Debug, Deserialize)]
pub struct RunningMount {
    /// The mountpoint.
    pub mountpoint: PathBuf,
    /// The pid of the mount process.
    pub pid: u32,
    /// `URL@NAME`, if the mount shows a snapshot.
    pub snapshot: Option<String>,
    /// The `SOURCE` argument.
    pub source: String,
    /// The current options in `-o` syntax.
    pub options: Vec<String>,
    /// The addresses of the masters, which may be embedded.
    pub masters: Vec<String>,
    /// The URLs of the sources that it reaches over NFSv4. A mount of version 1.0 sends none, and
    /// must be found to be upgraded.
    #[serde(default)]
    pub nfs4: Vec<String>,
    /// See [`efc_source::review`].
    pub doubts: Vec<String>,
}

/// Returns a socket for each mount with `writeback` whose run directory is `dir`, including
/// leftovers. It takes all requests, and outlasts both the mount point and a crashed process.
pub fn writeback_sockets(dir: &Path) -> Vec<PathBuf> {
    sockets(dir, SYNC_EXTENSION)
}

fn sockets(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let sockets = fs_err::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let is_hex = |name: &str| name.len() == 16 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let sockets = sockets.filter(|p| {
        p.extension().is_some_and(|e| e == extension) && p.file_stem().and_then(|n| n.to_str()).is_some_and(is_hex)
    });
    sockets.collect()
}

/// Lists the mounts on this host. A `None` entry stands for a mount that does not reply.
pub fn mounts() -> Vec<Option<RunningMount>> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return Vec::new() };
    let status = |socket: PathBuf| {
        let mut reply = None;
        let request = send_to_socket(&socket, &Request::Status, |value| reply = serde_json::from_value(value).ok());
        match runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await }) {
            // The socket is left over from a mount that no longer exists.
            Ok(Err(e)) if e.is(Kind::NotFound) => None,
            _ => Some(reply),
        }
    };
    sockets(&run_dir(), "sock").into_iter().filter_map(status).collect()
}

/// Sends `request` to the process that serves `mountpoint`, and calls `each` for every reply.
///
/// # Errors
/// - [`Kind::NotFound`] if no EFC process serves the mountpoint.
/// - [`Kind::Unavailable`] if the process exited before replying.
/// - [`Kind::Io`] if the process replied with `error`.
pub async fn send_request(mountpoint: &Path, request: &Request, each: impl FnMut(serde_json::Value)) -> Result<()> {
    let (path, request) = match find_shared_mount(mountpoint) {
        Some((mount, root)) => (socket_path(&mount), request.prefixed_with(&root)),
        None => (socket_path(mountpoint), request.clone()),
    };
    send_to_socket(&path, &request, each).await.map_err(|e| {
        if !e.is(Kind::NotFound) {
            return e;
        }
        let shown = mountpoint.display();
        if !rustix::process::geteuid().is_root() && Mount::existing(mountpoint).is_ok() && !may_control(mountpoint) {
            let text = format!(
                "only the user who has mounted {shown} may do that; others can run why, stats, cache stat and warmup"
            );
            return Error::new(Kind::PermissionDenied, text);
        }
        match mountpoint.ancestors().skip(1).find(|above| socket_path(above).exists()) {
            Some(top) => Error::new(Kind::NotFound, format!("{shown} is not a mountpoint; name {}", top.display())),
            None => Error::new(Kind::NotFound, format!("no EFC process serves {shown}")).caused_by(e),
        }
    })
}

/// Like [`send_request`], but deserializes a single reply.
///
/// # Errors
/// Fails like [`send_request`], or with [`Kind::Corrupt`] if the reply is not a `T`.
pub async fn query<T: serde::de::DeserializeOwned>(mountpoint: &Path, request: &Request) -> Result<T> {
    let mut reply = serde_json::Value::Null;
    send_request(mountpoint, request, |value| reply = value).await?;
    serde_json::from_value(reply)
        .map_err(|e| Error::new(Kind::Corrupt, "the mount process runs a different version of EFC").caused_by(e))
}

/// Like [`query`], for a caller outside a runtime.
pub(crate) fn ask<T: serde::de::DeserializeOwned>(mountpoint: &Path, request: &Request) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(query(mountpoint, request))
}

/// Like [`send_request`], but takes the path of the socket.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn send_to_socket(socket: &Path, request: &Request, mut each: impl FnMut(serde_json::Value)) -> Result<()> {
    let nobody =
        |e| Error::new(Kind::NotFound, "no process is listening").caused_by(e).with("socket", socket.display());
    let ended = || Error::new(Kind::Unavailable, "the mount process exited before replying");
    let mut stream = connect_unix(socket).await.map_err(nobody)?;
    let mut line = serde_json::to_string(request)
        .map_err(|e| Error::new(Kind::Invalid, "cannot encode the request").caused_by(e))?;
    line.push('\n');
    if line.len() as u64 > LINE_BYTES_MAX {
        let cure = "split the list, or name the files as dataset://NAME/PATH";
        return Err(Error::new(Kind::TooLarge, format!("a mount takes only 32 MiB of paths at a time; {cure}")));
    }
    stream.write_all(line.as_bytes()).await.map_err(|e| ended().caused_by(e))?;
    let mut lines = BufReader::new(stream).lines();
    let mut answered = false;
    loop {
        let line = match tokio::time::timeout(REPLY_TIMEOUT, lines.next_line()).await {
            Ok(Ok(Some(line))) => line,
            Ok(Ok(None)) if answered => return Ok(()),
            Ok(Err(e)) if answered && e.kind() == ErrorKind::ConnectionReset => return Ok(()),
            Ok(Ok(None)) => return Err(ended()),
            Ok(Err(e)) if e.kind() == ErrorKind::ConnectionReset => return Err(ended().caused_by(e)),
            Ok(Err(e)) => return Err(e.into()),
            Err(_) => {
                let text = format!("the mount process has not replied for {} s", REPLY_TIMEOUT.as_secs());
                return Err(Error::new(Kind::Timeout, text));
            }
        };
        let value: serde_json::Value = serde_json::from_str(&line)
            .map_err(|e| Error::new(Kind::Corrupt, "invalid reply from the mount process").caused_by(e))?;
        if let Some(text) = value.get("error").and_then(|e| e.as_str()) {
            return Err(Error::new(Kind::Io, text));
        }
        // The replies to SYNC before the last one only show that the process is alive.
        answered = *request != Request::Sync || value.get("done").is_some();
        each(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo;
    impl Handler for Echo {
        fn handle(&self, request: Request, out: mpsc::Sender<serde_json::Value>) -> futures::future::BoxFuture<'_, ()> {
            Box::pin(async move {
                let answer = match request {
                    Request::Stats => serde_json::json!({ "n": 1 }),
                    _ => serde_json::json!({ "error": "no" }),
                };
                // The client may have disconnected.
                let _ = out.send(answer).await;
            })
        }
    }

    #[tokio::test]
    async fn client_receives_replies_and_errors() {
        let run = tempfile::tempdir().expect("dir");
        // SAFETY: No other test in this crate reads this variable, and none runs in this process
        // before it is set.
        unsafe { std::env::set_var("EFC_RUN_DIR", run.path()) };
        let tasks = TaskGroup::new();
        let mnt = Path::new("/mnt/x");
        assert!(send_request(mnt, &Request::Stats, |_| {}).await.is_err_and(|e| e.is(Kind::NotFound)));
        let socket = listen(mnt, Arc::new(Echo), &tasks).expect("listen");
        let mut got = Vec::new();
        send_request(mnt, &Request::Stats, |v| got.push(v)).await.expect("stats");
        assert_eq!(got, [serde_json::json!({ "n": 1 })]);
        assert!(send_request(mnt, &Request::Metrics, |_| {}).await.is_err_and(|e| e.message() == "no"));
        let mut raw = UnixStream::connect(socket_path(mnt)).await.expect("connect");
        raw.write_all(b"garbage\n").await.expect("write");
        let mut answer = String::new();
        raw.read_to_string(&mut answer).await.expect("read");
        assert!(answer.contains("not understood"), "{answer}");
        drop(socket);
        assert!(!socket_path(mnt).exists());

        // Simulate a process that accepts the connection and dies without replying.
        let dying = UnixListener::bind(socket_path(mnt)).expect("bind");
        let died = async { drop(dying.accept().await.expect("accept")) };
        let (response, ()) = futures::join!(send_request(mnt, &Request::Status, |_| {}), died);
        assert!(response.is_err_and(|e| e.is(Kind::Unavailable)));
        assert!(tasks.shutdown(Duration::from_secs(5)).await);
    }
}
