//! Runs a cluster of real master and worker processes that tests can kill, restart and query.

use super::{READY_TIMEOUT, logs, program, wait_for};
use anyhow::{Context, Result, bail, ensure};
use efc_testkit::port::Port;
use efc_testkit::process::{Guarded, scratch};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const LOOPBACK: &str = "127.0.0.1";

/// Returns the last line of `log` that is a JSON object with the field `key`.
pub(crate) fn ready_line(log: &Path, key: &str) -> Option<Value> {
    let text = std::fs::read_to_string(log).ok()?;
    text.lines().rev().filter_map(|l| serde_json::from_str::<Value>(l).ok()).find(|v| v.get(key).is_some())
}

fn stop_with(name: &str, child: Option<Guarded>, signal: Signal) -> Result<()> {
    let Some(mut child) = child else { bail!("{name} is not running") };
    child.signal(signal)?;
    match child.wait_exit(Duration::from_secs(60)) {
        Some(s) if s.success() => Ok(()),
        Some(s) => bail!("{name} exited with {s}:\n{}", child.log_tail()),
        None => bail!("{name} did not exit after {signal}:\n{}", child.log_tail()),
    }
}

/// A master process.
pub struct Master {
    /// The Raft node id.
    pub node: u64,
    /// The gRPC address.
    pub addr: String,
    /// The HTTP address, which serves metrics.
    pub http: String,
    /// The running process, or `None` after it was killed.
    pub child: Option<Guarded>,
    /// The arguments for the next start.
    pub args: Vec<String>,
    /// The `efc` for the next start.
    pub program: PathBuf,
    dir: PathBuf,
    _ports: [Port; 2],
}

impl Master {
    fn start(&mut self) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.arg("master").args(&self.args).env("EFC_EVENTS_TOKEN", EVENTS_TOKEN);
        let name = format!("master{}", self.node);
        let log = self.dir.join(format!("{name}.log"));
        let ready_lines = || std::fs::read_to_string(&log).unwrap_or_default().matches("\"grpc\"").count();
        // The log has the lines of earlier runs. Count them before this run can add its own.
        let before = ready_lines();
        let mut child = Guarded::spawn(&name, command, &self.dir)?;
        child.wait_until("ready", READY_TIMEOUT, || ready_lines() > before)?;
        self.child = Some(child);
        Ok(())
    }

    /// Kills the master with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill_hard();
        }
    }

    /// Sends SIGTERM and waits for the master to exit.
    ///
    /// # Errors
    /// Fails if the master does not exit cleanly.
    pub fn stop(&mut self) -> Result<()> {
        stop_with(&format!("master {}", self.node), self.child.take(), Signal::SIGTERM)
    }

    /// Kills the master and deletes its data directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn kill_and_wipe(&mut self) -> Result<()> {
        self.kill();
        Ok(std::fs::remove_dir_all(self.dir.join(format!("m{}", self.node)))?)
    }
}

/// The configuration of a test worker.
#[derive(Debug, Clone, Default)]
pub struct WorkerSpec {
    /// The size of the memory tier, for example `256MiB`.
    pub memory: String,
    /// The size of the disk tier. An empty string means no disk tier.
    pub disk: String,
    /// Whether the worker is reachable over TCP only, as if it ran on another host.
    pub remote: bool,
    /// The host name that the worker sees. If empty, it is the real one.
    pub host: String,
    /// Whether the worker repeats slow requests, which would upset the counts of most tests.
    pub hedges: bool,
    /// Extra command-line arguments.
    pub args: Vec<String>,
}

/// Returns a command that runs `efc` under the host name `host`, or the real one if that is empty.
pub(crate) fn efc_on_host(efc: &Path, host: &str) -> Command {
    if host.is_empty() {
        return Command::new(efc);
    }
    let mut command = Command::new("unshare");
    command.args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, host]).arg(efc);
    command
}

/// A worker process.
pub struct Worker {
    /// The worker id.
    pub id: String,
    /// The data-plane address.
    pub addr: String,
    /// The HTTP address, which serves metrics.
    pub http: String,
    /// The running process, or `None` after it was stopped.
    pub child: Option<Guarded>,
    /// The `efc` for the next start.
    pub program: PathBuf,
    host: String,
    hedges: bool,
    args: Vec<String>,
    dir: PathBuf,
}

impl Worker {
    /// Starts the worker. A restarted worker keeps its id and its disk tier.
    ///
    /// # Errors
    /// Fails if the worker does not become ready.
    pub fn start(&mut self) -> Result<()> {
        let mut command = efc_on_host(&self.program, &self.host);
        command.arg("worker").args(&self.args).envs((!self.hedges).then_some(crate::NO_HEDGES));
        // Each run gets its own log, so that we never read an earlier run's ready line.
        let incarnation = std::fs::read_dir(&self.dir)?.count();
        let mut child = Guarded::spawn(&format!("{}-{incarnation}", self.id), command, &self.dir)?;
        let log = child.log_path().to_path_buf();
        child.wait_until("ready", READY_TIMEOUT, || ready_line(&log, "data").is_some())?;
        let ready = ready_line(&log, "data").context("ready line")?;
        let text = |k: &str| ready.get(k).and_then(Value::as_str).unwrap_or_default().to_string();
        (self.addr, self.http) = (text("data"), text("http"));
        self.child = Some(child);
        Ok(())
    }

    /// Kills the worker with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill_hard();
        }
    }

    /// Sends SIGTERM, which makes the worker drain and leave the ring, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the worker does not exit cleanly.
    pub fn drain(&mut self) -> Result<()> {
        stop_with(&self.id, self.child.take(), Signal::SIGTERM)
    }

    /// Sends SIGUSR2, which makes the worker exit but stay in the ring, and starts a new process.
    ///
    /// # Errors
    /// Fails if the old process does not exit cleanly or the new one does not become ready.
    pub fn replace(&mut self) -> Result<()> {
        stop_with(&self.id, self.child.take(), Signal::SIGUSR2)?;
        self.start()
    }

    /// Returns the worker's metric `name`, summed over the series whose labels contain `with`.
    ///
    /// # Errors
    /// Fails if the metrics cannot be fetched.
    pub fn metric(&self, name: &str, with: &str) -> Result<f64> {
        metric(&self.http, name, with)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // After SIGTERM, the worker would wait for masters that are gone by now.
        if let Some(child) = &mut self.child {
            child.kill_hard();
        }
    }
}

/// Fetches the metric `name` from the address `http`, and sums the series whose labels contain
/// `with`.
///
/// # Errors
/// Fails if the metrics cannot be fetched.
pub fn metric(http: &str, name: &str, with: &str) -> Result<f64> {
    let text = efc_testkit::http::request("GET", &format!("http://{http}/metrics"), b"")?.ok()?.text();
    let series = |l: &&str| l.strip_prefix(name).is_some_and(|r| r.starts_with(['{', ' '])) && l.contains(with);
    Ok(text.lines().filter(series).filter_map(|l| l.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
}

/// The certificates of a cluster, created with `efc pki`. Each one is stored in a directory named
/// after its role.
pub struct Pki(PathBuf);

impl Pki {
    /// Creates a certificate authority in `dir` and issues a certificate for each role.
    ///
    /// # Errors
    /// Fails if `efc pki` fails.
    pub fn new(dir: &Path) -> Result<Pki> {
        let pki = Pki(dir.join("pki"));
        pki.run(&["init", &pki.of("authority")])?;
        pki.issue_all()?;
        Ok(pki)
    }

    fn issue_all(&self) -> Result<()> {
        ["admin", "master", "worker", "client", "read-only"].iter().try_for_each(|role| self.issue(role, role))
    }

    /// Replaces the authority and all certificates as described in docs/guides/security.md. Calls
    /// `between` after each of the three steps.
    ///
    /// # Errors
    /// Fails if `efc pki` or `between` fails.
    pub fn replace_authority(&self, mut between: impl FnMut(&str) -> Result<()>) -> Result<()> {
        let next = Pki(self.0.join("next"));
        self.run(&["init", &next.of("authority")])?;
        let file = |pki: &Pki, name: &str| Path::new(&pki.of("authority")).join(name);
        let new = std::fs::read_to_string(file(&next, "ca.crt"))?;
        let both = std::fs::read_to_string(file(self, "ca.crt"))? + &new;
        std::fs::write(file(self, "ca.crt"), both)?;
        self.issue_all()?;
        between("both")?;
        std::fs::copy(file(&next, "ca.key"), file(self, "ca.key"))?;
        self.issue_all()?;
        between("new")?;
        std::fs::write(file(self, "ca.crt"), new)?;
        self.issue_all()?;
        std::fs::remove_dir_all(&next.0)?;
        between("only")
    }

    /// Issues a certificate for `role` into the directory `name`, replacing any existing one.
    ///
    /// # Errors
    /// Fails if `efc pki` fails.
    pub fn issue(&self, role: &str, name: &str) -> Result<()> {
        // All workers of a test share one certificate, as in the chart.
        self.issue_for(role, if role == "worker" { "--shared" } else { "test" }, name)
    }

    /// Like [`Pki::issue`], but for the given holder.
    ///
    /// # Errors
    /// Fails if `efc pki` fails.
    pub fn issue_for(&self, role: &str, holder: &str, name: &str) -> Result<()> {
        self.run(&["issue", role, holder, "--authority", &self.of("authority"), "--to", &self.of(name)])
    }

    /// Issues a tenant certificate into the directory `name`. Each dataset in `datasets` must be
    /// preceded by `--read` or `--write`.
    ///
    /// # Errors
    /// Fails if `efc pki` fails.
    pub fn issue_tenant(&self, name: &str, datasets: &[&str]) -> Result<()> {
        let args = ["issue", "tenant", name, "--authority", &self.of("authority"), "--to", &self.of(name)];
        self.run(&[&args, datasets].concat())
    }

    /// Returns the directory of the certificate `name`.
    pub fn of(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Runs `efc pki` with `args`.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub fn run(&self, args: &[&str]) -> Result<()> {
        let out = Command::new(program("efc")?).arg("pki").args(args).output()?;
        ensure!(out.status.success(), "efc pki {args:?}: {}", String::from_utf8_lossy(&out.stderr));
        Ok(())
    }
}

/// A running cluster of masters and workers.
pub struct Cluster {
    /// The masters.
    pub masters: Vec<Master>,
    /// The workers.
    pub workers: Vec<Worker>,
    /// The `efc` that runs commands and new workers.
    pub program: PathBuf,
    dir: TempDir,
    host: String,
    /// The certificates. Only a cluster that listens on an address other than `127.0.0.1` has them.
    pub pki: Option<Pki>,
}

impl Cluster {
    /// Starts `masters` masters and one worker for each spec.
    ///
    /// # Errors
    /// Fails if a process does not become ready.
    pub fn start(masters: usize, workers: &[WorkerSpec]) -> Result<Cluster> {
        Cluster::start_at(LOOPBACK, masters, workers)
    }

    /// Like [`Cluster::start`], but listens on the local address `host`. Unless that is
    /// `127.0.0.1`, every process gets a certificate.
    ///
    /// # Errors
    /// Fails if a process does not become ready.
    pub fn start_at(host: &str, masters: usize, workers: &[WorkerSpec]) -> Result<Cluster> {
        Cluster::launch(&program("efc")?, host, masters, workers)
    }

    /// Like [`Cluster::start`], but runs the program `efc`, which may be of another version.
    ///
    /// # Errors
    /// Fails if a process does not become ready.
    pub fn start_with(efc: &Path, masters: usize, workers: &[WorkerSpec]) -> Result<Cluster> {
        Cluster::launch(efc, LOOPBACK, masters, workers)
    }

    fn launch(efc: &Path, host: &str, masters: usize, workers: &[WorkerSpec]) -> Result<Cluster> {
        let dir = scratch("cluster")?;
        let pki = if host == LOOPBACK { None } else { Some(Pki::new(dir.path())?) };
        let mut c =
            Cluster { masters: Vec::new(), workers: Vec::new(), program: efc.into(), dir, host: host.to_string(), pki };
        let ports: Vec<[Port; 2]> = (0..masters).map(|_| Port::lease_many()).collect::<Result<_>>()?;
        let addr = |p: &Port| format!("{host}:{}", p.number());
        let peers: Vec<String> = ports.iter().enumerate().map(|(i, p)| format!("{}={}", i + 1, addr(&p[0]))).collect();
        for (i, p) in ports.into_iter().enumerate() {
            let node = i as u64 + 1;
            let data = c.dir.path().join(format!("m{node}"));
            let args = [
                "--node-id",
                &node.to_string(),
                "--listen",
                &addr(&p[0]),
                "--http",
                &addr(&p[1]),
                "--data-dir",
                &data.display().to_string(),
                "--peers",
                &peers.join(","),
            ];
            let mut args = args.map(String::from).to_vec();
            args.extend(c.certificate("master"));
            args.extend(c.pki.iter().map(|pki| format!("--authority={}", pki.of("authority"))));
            let dir = c.dir.path().to_path_buf();
            c.masters.push(Master {
                node,
                addr: addr(&p[0]),
                http: addr(&p[1]),
                child: None,
                args,
                program: efc.into(),
                dir,
                _ports: p,
            });
        }
        c.start_masters()?;
        for spec in workers {
            c.add_worker(spec)?;
        }
        Ok(c)
    }

    /// Starts every master that is not running. They start concurrently, because none becomes ready
    /// until a majority is up.
    ///
    /// # Errors
    /// Fails if a master does not become ready.
    pub fn start_masters(&mut self) -> Result<()> {
        std::thread::scope(|s| {
            let down = self.masters.iter_mut().filter(|m| m.child.is_none());
            let all: Vec<_> = down.map(|m| s.spawn(|| m.start())).collect();
            all.into_iter().try_for_each(|t| t.join().map_err(|_| anyhow::anyhow!("starting a master panicked"))?)
        })
    }

    /// Starts another worker and returns its index.
    ///
    /// # Errors
    /// Fails if the worker does not become ready.
    pub fn add_worker(&mut self, spec: &WorkerSpec) -> Result<usize> {
        let id = format!("w{}", self.workers.len() + 1);
        let home = self.dir.path().join(&id);
        std::fs::create_dir_all(&home)?;
        let unix = home.join("data.sock");
        let mut args: Vec<String> =
            ["--id", &id, "--master", &self.master_addrs(), "--listen"].map(String::from).to_vec();
        args.push(format!("{}:0", self.host));
        args.extend(["--http", "127.0.0.1:0"].map(String::from));
        if !spec.remote {
            args.push(format!("--unix={}", unix.display()));
        }
        args.extend(["--cache-memory".into(), spec.memory.clone()]);
        if !spec.disk.is_empty() {
            args.extend(["--cache-dir".into(), format!("{}:{}", home.join("disk").display(), spec.disk)]);
        }
        args.extend(self.certificate("worker"));
        args.extend(spec.args.iter().cloned());
        let mut worker = Worker {
            id,
            addr: String::new(),
            http: String::new(),
            child: None,
            program: self.program.clone(),
            host: spec.host.clone(),
            hedges: spec.hedges,
            args,
            dir: home,
        };
        worker.start()?;
        self.workers.push(worker);
        Ok(self.workers.len() - 1)
    }

    /// Returns the addresses of all masters, separated by commas.
    pub fn master_addrs(&self) -> String {
        self.masters.iter().map(|m| m.addr.clone()).collect::<Vec<_>>().join(",")
    }

    /// Returns the mount options that connect a mount to this cluster.
    pub fn option(&self) -> String {
        let pki = self.pki.as_ref().map(|pki| format!(",pki={}", pki.of("client"))).unwrap_or_default();
        format!("master={}{pki}", self.master_addrs().replace(',', ";"))
    }

    /// Returns the `--pki` argument for `role`, or nothing if the cluster has no certificates.
    fn certificate(&self, role: &str) -> Vec<String> {
        self.pki.iter().map(|pki| format!("--pki={}", pki.of(role))).collect()
    }

    /// Runs `efc ARGS --json` against this cluster.
    ///
    /// # Errors
    /// Fails with the command's output if the command fails.
    pub fn efc(&self, args: &[&str]) -> Result<Value> {
        let mut command = Command::new(&self.program);
        command.args(args).args(["--master", &self.master_addrs(), "--json"]).args(self.certificate("admin"));
        let out = command.output()?;
        if !out.status.success() {
            bail!("efc {args:?}: {}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
        }
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    /// Returns the index of the leader in `masters`.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub fn leader(&self) -> Result<usize> {
        let status = self.efc(&["status"])?;
        let leader = status["leader"].as_u64().filter(|n| *n > 0).with_context(|| format!("no leader in {status}"))?;
        self.masters
            .iter()
            .position(|m| m.node == leader)
            .with_context(|| format!("master {leader} is not part of this cluster"))
    }

    /// Returns the ids of the workers in the ring, according to the masters.
    ///
    /// # Errors
    /// Fails if no master replies.
    pub fn ring_members(&self) -> Result<Vec<String>> {
        let ring = self.efc(&["ring", "show"])?;
        let members = ring["members"].as_array().with_context(|| format!("members in {ring}"))?;
        Ok(members.iter().filter_map(|m| m["id"].as_str().map(String::from)).collect())
    }

    /// Waits until exactly these workers are in the ring.
    ///
    /// # Errors
    /// Fails if that takes more than a minute.
    pub fn wait_ring(&self, ids: &[&str]) -> Result<()> {
        wait_for(&format!("a ring of {ids:?}"), Duration::from_secs(60), || {
            Ok(self.ring_members().is_ok_and(|m| m == ids))
        })
    }

    /// Returns the sum of [`Worker::metric`] over all running workers.
    ///
    /// # Errors
    /// Fails if a worker's metrics cannot be fetched.
    pub fn metric(&self, name: &str, with: &str) -> Result<f64> {
        self.workers.iter().filter(|w| w.child.is_some()).map(|w| w.metric(name, with)).sum()
    }

    /// Fails if a master or worker logged a WARN or ERROR that contains none of `expected`.
    ///
    /// # Errors
    /// The error lists the unexpected lines.
    pub fn check_logs(&self, expected: &[&str]) -> Result<()> {
        logs::check(self.dir(), expected)
    }

    /// Returns the cluster's temporary directory. Tests may store their own files in it.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

/// The token that the test masters require from senders of bucket events.
pub const EVENTS_TOKEN: &str = "word";
