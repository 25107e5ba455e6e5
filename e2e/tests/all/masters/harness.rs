//! Runs real `efc master` processes for these tests. A process is killed when its handle is dropped
//! or the test process exits.

use efc_client::master::MasterClient;
use efc_common::source::{SecretRef, SourceSpec};
use efc_e2e::program;
use efc_proto::control::{Dataset, Mount, StatusReply, WorkerInfo};
use efc_testkit::port::Port;
use efc_trust::Trust;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The timeout for every step of these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a port that stays reserved until this process ends, and so also during a restart.
pub(crate) fn free_port() -> u16 {
    let port = Port::lease().expect("a free port");
    Box::leak(Box::new(port)).number()
}

/// One master process.
pub(crate) struct Proc {
    child: Option<Child>,
    /// Ends the master if the test dies. `Child::wait` would close it too early.
    lifeline: Option<tokio::process::ChildStdin>,
    pub(crate) args: Vec<String>,
    pub(crate) dir: PathBuf,
    pub(crate) grpc: String,
    pub(crate) http: String,
}

impl Proc {
    /// Configures master `id` with its data and log under `root`. Its timeouts are short, unless
    /// `more` has others.
    pub(crate) fn new(root: &Path, id: u64, more: &[String]) -> Proc {
        let dir = root.join(format!("m{id}"));
        let log = root.join(format!("m{id}.log"));
        let mut args: Vec<String> = ["--lifeline", "--http", "127.0.0.1:0"].map(String::from).to_vec();
        if !more.iter().any(|arg| arg == "--heartbeat") {
            args.extend(["--heartbeat", "60ms", "--election", "1200ms"].map(String::from));
        }
        args.extend(["--node-id".into(), id.to_string(), "--data-dir".into(), dir.display().to_string()]);
        args.extend(["--log-file".into(), log.display().to_string()]);
        args.extend(more.iter().cloned());
        Proc { child: None, lifeline: None, args, dir, grpc: String::new(), http: String::new() }
    }

    /// Starts the process without waiting for it to become ready.
    pub(crate) fn spawn(&mut self) -> tokio::process::ChildStdout {
        let mut child = Command::new(program("efc").expect("efc"))
            .arg("master")
            .args(&self.args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("start efc master");
        let out = child.stdout.take().expect("stdout");
        self.lifeline = child.stdin.take();
        self.child = Some(child);
        out
    }

    /// Waits for the ready line and records the addresses in it.
    pub(crate) async fn ready(&mut self, out: tokio::process::ChildStdout) {
        let mut line = String::new();
        let mut out = BufReader::new(out);
        timeout(TIMEOUT, out.read_line(&mut line)).await.expect("ready in time").expect("read");
        let v: serde_json::Value = serde_json::from_str(&line)
            .unwrap_or_else(|e| panic!("ready line {line:?}: {e}; args {:?}; log {}", self.args, self.log()));
        self.grpc = v["grpc"].as_str().expect("grpc").into();
        self.http = v["http"].as_str().expect("http").into();
    }

    pub(crate) async fn start(&mut self) {
        let out = self.spawn();
        self.ready(out).await;
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) async fn kill(&mut self) {
        if let Some(mut c) = self.child.take() {
            c.kill().await.expect("kill");
        }
    }

    /// Sends SIGTERM and returns whether the process exited successfully.
    pub(crate) async fn terminate(&mut self) -> bool {
        let mut c = self.child.take().expect("runs");
        let pid = nix::unistd::Pid::from_raw(c.id().expect("pid") as i32);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).expect("signal");
        timeout(TIMEOUT, c.wait()).await.expect("stops").expect("wait").success()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    pub(crate) fn client(&self) -> MasterClient {
        client(&[&self.grpc])
    }

    pub(crate) async fn status(&self) -> StatusReply {
        self.client().status_of(&self.grpc).await.expect("status")
    }

    /// Sends a GET request and returns the status code followed by the body.
    pub(crate) async fn http_get(&self, path: &str) -> String {
        let mut s = tokio::net::TcpStream::connect(&self.http).await.expect("connect");
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        s.write_all(request.as_bytes()).await.expect("write");
        let mut text = String::new();
        timeout(TIMEOUT, s.read_to_string(&mut text)).await.expect("in time").expect("read");
        let (head, body) = text.split_once("\r\n\r\n").expect("response");
        format!("{} {body}", head.split(' ').nth(1).expect("code"))
    }
}

/// Returns a client whose timeout is long enough to outlast an election.
pub(crate) fn client(addrs: &[&str]) -> MasterClient {
    MasterClient::new(addrs.iter().map(|a| a.to_string()).collect(), &Trust::default())
        .expect("client")
        .with_deadline(TIMEOUT)
        .with_owner_key(1)
}

/// A running group of masters with a static peer list. `nodes[0]` has the node id 1.
pub(crate) struct Group {
    pub(crate) nodes: Vec<Proc>,
    /// Declared last, so that the processes are killed before their data is deleted.
    _root: tempfile::TempDir,
}

impl Group {
    pub(crate) async fn start(n: u64, more: &[&str]) -> Group {
        let root = tempfile::tempdir().expect("dir");
        let peers: Vec<(u64, u16)> = (1..=n).map(|id| (id, free_port())).collect();
        let list = peers.iter().map(|(id, p)| format!("{id}=127.0.0.1:{p}")).collect::<Vec<_>>().join(",");
        let mut nodes = Vec::new();
        for (id, port) in &peers {
            let mut args = vec!["--peers".into(), list.clone(), "--listen".into(), format!("127.0.0.1:{port}")];
            args.extend(more.iter().map(|s| s.to_string()));
            nodes.push(Proc::new(root.path(), *id, &args));
        }
        Group::of(nodes, root).await
    }

    /// Starts a group from the given nodes, whose data is under `root`.
    pub(crate) async fn of(nodes: Vec<Proc>, root: tempfile::TempDir) -> Group {
        let mut g = Group { nodes, _root: root };
        g.start_all().await;
        g
    }

    /// Starts all stopped masters concurrently.
    pub(crate) async fn start_all(&mut self) {
        let outs: Vec<_> = self.nodes.iter_mut().map(|n| n.child.is_none().then(|| n.spawn())).collect();
        for (n, out) in self.nodes.iter_mut().zip(outs) {
            if let Some(out) = out {
                n.ready(out).await;
            }
        }
    }

    pub(crate) fn client(&self) -> MasterClient {
        client(&self.nodes.iter().map(|n| n.grpc.as_str()).collect::<Vec<_>>())
    }

    /// Waits for a leader and returns its index in `nodes`.
    pub(crate) async fn leader(&self) -> usize {
        let c = self.client();
        // Only the leader serves this request.
        c.list_workers().await.expect("a leader");
        let addr = c.leader().expect("known");
        self.nodes.iter().position(|n| n.grpc == addr).expect("one of ours")
    }

    /// Returns the index of a follower.
    pub(crate) async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.nodes.len()
    }
}

pub(crate) fn dataset(name: &str) -> Dataset {
    let spec = SourceSpec::parse("s3://bucket/prefix", BTreeMap::new(), SecretRef::Env).expect("source");
    Dataset {
        name: name.into(),
        mounts: vec![Mount {
            path: "/".into(),
            source_json: serde_json::to_string(&spec).expect("json"),
            read_only: true,
        }],
        consistency: "immutable".into(),
        ..Default::default()
    }
}

pub(crate) fn worker(id: &str) -> WorkerInfo {
    WorkerInfo {
        id: id.into(),
        addr: "127.0.0.1:9000".into(),
        host: "h".into(),
        capacity_bytes: 64 << 20,
        ..Default::default()
    }
}

/// Calls `poll` until `good` accepts its result, and panics on timeout. Use this for conditions
/// that have no event to wait for.
pub(crate) async fn eventually<T, F: Future<Output = T>>(
    what: &str,
    mut poll: impl FnMut() -> F,
    good: impl Fn(&T) -> bool,
) -> T {
    let end = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let got = poll().await;
        if good(&got) {
            return got;
        }
        assert!(tokio::time::Instant::now() < end, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
