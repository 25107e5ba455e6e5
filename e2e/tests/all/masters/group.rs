//! Tests the masters' Raft group with real processes that are killed, wiped, added and removed.

use super::harness::{Group, Proc, TIMEOUT, client, dataset, eventually, free_port, worker};
use efc_common::Kind;
use efc_common::id::Incarnation;
use efc_common::task::TaskGroup;
use efc_e2e::program;
use efc_proto::control::raft_client::RaftClient;
use efc_proto::control::{HelloRequest, RaftMessage, RegisterWorkerRequest, WorkerLoad};
use efc_proto::status::from_status;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

async fn names(c: &efc_client::master::MasterClient) -> BTreeSet<String> {
    c.list_datasets().await.expect("list").into_iter().map(|d| d.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_needs_only_the_address_of_one_follower() {
    let g = Group::start(3, &[]).await;
    let follower = &g.nodes[g.follower().await];
    let c = follower.client();
    let made = c.create_dataset(dataset("a")).await.expect("create");
    assert_eq!((made.id, made.name.as_str()), (1, "a"));
    assert!(made.created_ms > 0);
    // Repeating the same definition succeeds, but a different one under the same name fails.
    assert_eq!(c.create_dataset(dataset("a")).await.expect("again"), made);
    let mut other = dataset("a");
    other.consistency = "ttl=5".into();
    assert!(c.create_dataset(other).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
    assert!(c.create_dataset(dataset("A")).await.is_err_and(|e| e.is(Kind::Invalid) && e.message().contains("name")));
    assert!(c.get_dataset("b").await.is_err_and(|e| e.is(Kind::NotFound)));
    assert_eq!(c.addrs().len(), 3, "all masters were learnt from one: {:?}", c.addrs());
    // An acknowledged write is visible through every master.
    for n in &g.nodes {
        assert_eq!(n.client().get_dataset("a").await.expect("get"), made);
    }
    let s = c.status().await.expect("status");
    assert!(s.leader && s.masters.iter().all(|m| m.voter) && s.masters.len() == 3 && s.datasets == 1, "{s:?}");
    assert_eq!(s.cluster.len(), 16);

    assert_eq!(follower.http_get("/healthz").await, "200 ok\n");
    assert!(follower.http_get("/status").await.contains(&s.cluster));
    let metrics = g.nodes[g.leader().await].http_get("/metrics").await;
    assert!(metrics.contains("efc_master_is_leader 1") && metrics.contains("efc_master_workers"), "{metrics}");
    assert_eq!(c.delete_dataset("a").await.expect("delete"), made);
    assert!(c.delete_dataset("a").await.is_err_and(|e| e.is(Kind::NotFound)));
}

#[tokio::test(flavor = "multi_thread")]
async fn misaddressed_and_malformed_raft_messages_are_rejected() {
    let root = tempfile::tempdir().expect("dir");
    let mut p = Proc::new(root.path(), 1, &["--listen".into(), "127.0.0.1:0".into()]);
    p.start().await;
    let mut raft = RaftClient::connect(format!("http://{}", p.grpc)).await.expect("connect");
    let who = raft.hello(HelloRequest {}).await.expect("hello").into_inner();
    assert!(who.node == 1 && who.store != 0 && who.initialised && !who.cluster.is_empty());
    for (to_node, to_store, want) in
        [(1, who.store + 1, Kind::Stale), (2, who.store, Kind::Stale), (1, who.store, Kind::Invalid)]
    {
        for payload in [&b""[..], b"\x01{", b"\x02{}", b"garbage"] {
            let m = RaftMessage { payload: payload.into(), to_node, to_store, data: Default::default() };
            let all = [raft.append(m.clone()).await, raft.vote(m.clone()).await, raft.snapshot(m).await];
            for response in all {
                assert_eq!(from_status(&response.expect_err("refused")).kind(), want);
            }
        }
    }
    p.client().create_dataset(dataset("still-alive")).await.expect("the master should keep serving");
    assert!(p.terminate().await, "the master should exit cleanly on SIGTERM");
    p.start().await;
    assert_eq!(names(&p.client()).await.len(), 1);
}

/// Creates datasets until it is stopped, and records the names that were acknowledged.
struct Writer {
    acked: watch::Receiver<Vec<String>>,
    tasks: TaskGroup,
}

impl Writer {
    fn start(c: efc_client::master::MasterClient) -> Writer {
        let (tx, acked) = watch::channel(Vec::new());
        let tasks = TaskGroup::new();
        tasks.spawn(async move {
            loop {
                let name = format!("d{}", tx.borrow().len());
                c.create_dataset(dataset(&name)).await.expect("write");
                tx.send_modify(|v| v.push(name));
            }
        });
        Writer { acked, tasks }
    }

    /// Waits for `n` more acknowledgements.
    async fn advance(&mut self, n: usize) {
        let goal = self.acked.borrow().len() + n;
        let wait = self.acked.wait_for(|v| v.len() >= goal);
        tokio::time::timeout(TIMEOUT, wait).await.expect("writes go on").expect("the writer is running");
    }

    async fn stop(self) -> BTreeSet<String> {
        self.tasks.shutdown(TIMEOUT).await;
        self.acked.borrow().iter().cloned().collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivors_elect_a_leader_that_has_every_acknowledged_write() {
    // A request to another master may take as long as a heartbeat, which is little on a slow host.
    let mut group = Group::start(3, &["--heartbeat", "1s", "--election", "4s"]).await;
    let client = group.client();
    let made = client.create_dataset(dataset("before")).await.expect("create");
    let old = group.leader().await;
    group.nodes[old].kill().await;
    assert_ne!(group.leader().await, old);
    assert_eq!(client.get_dataset("before").await.expect("get"), made);
    client.create_dataset(dataset("after")).await.expect("create with the new leader");
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_master_crashes() {
    let mut g = Group::start(3, &["--worker-expire", "3s", "--snapshot-logs", "200"]).await;
    let mut writer = Writer::start(g.client());
    let c = g.client();
    let request = RegisterWorkerRequest { worker: Some(worker("w")) };
    let registration = c.register_worker(request).await.expect("register");
    let beats = TaskGroup::new();
    let (beat_failed, failures) = watch::channel(None);
    beats.spawn(async move {
        loop {
            if let Err(e) = c.heartbeat("w", Incarnation(registration.incarnation), WorkerLoad::default()).await {
                beat_failed.send_replace(Some(e.to_string()));
            }
            tokio::time::sleep(Duration::from_millis(registration.heartbeat_ms / 4)).await;
        }
    });
    for _ in 0..5 {
        writer.advance(10).await;
        let leader = g.leader().await;
        g.nodes[leader].kill().await;
        writer.advance(10).await;
        g.start_all().await;
    }
    writer.advance(10).await;
    // A worker that keeps sending heartbeats does not expire during five leader changes.
    assert_eq!(*failures.borrow(), None);
    assert!(beats.shutdown(TIMEOUT).await);
    let acked = writer.stop().await;
    let cluster = g.client().status().await.expect("status").cluster;
    for n in &mut g.nodes {
        n.kill().await;
    }
    // A lone master has no majority and cannot lead, but it still serves reads from its own state.
    let out = g.nodes[0].spawn();
    let alone = g.nodes[0].client();
    let shown = names(&alone).await;
    assert!(shown.len() + 60 >= acked.len(), "{} of {}", shown.len(), acked.len());
    assert!(alone.with_deadline(Duration::from_millis(300)).create_dataset(dataset("x")).await.is_err());
    g.nodes[0].kill().await;
    drop(out);
    g.start_all().await;
    let found = names(&g.client()).await;
    assert!(found.is_superset(&acked), "lost: {:?}", acked.difference(&found).collect::<Vec<_>>());
    assert!(acked.len() >= 110);
    assert_eq!(g.client().status().await.expect("status").cluster, cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_master_rejoins_as_a_voter() {
    let mut g = Group::start(3, &[]).await;
    let cluster = g.client().status().await.expect("status").cluster;
    g.client().create_dataset(dataset("before")).await.expect("create");
    // Node 1 bootstraps the group. After a wipe, it must not bootstrap a second one.
    g.nodes[0].kill().await;
    std::fs::remove_dir_all(&g.nodes[0].dir).expect("wipe");
    g.client().create_dataset(dataset("meanwhile")).await.expect("create");
    g.start_all().await;
    let c = g.client();
    let voters = eventually(
        "node 1's return as a voter",
        || c.status(),
        |s| s.as_ref().is_ok_and(|s| s.masters.iter().filter(|m| m.voter).count() == 3),
    )
    .await
    .expect("status");
    assert_eq!(voters.cluster, cluster);
    // Kill another follower, so that the majority depends on the wiped master's vote.
    let leader = g.leader().await;
    let dead = (1..3).find(|i| *i != leader).expect("another");
    g.nodes[dead].kill().await;
    g.client().create_dataset(dataset("after")).await.expect("a majority with the wiped one");
    let want: BTreeSet<String> = ["before", "meanwhile", "after"].map(String::from).into();
    assert_eq!(names(&g.client()).await, want);
    assert_eq!(g.nodes[0].status().await.cluster, cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_are_added_and_removed() {
    let root = tempfile::tempdir().expect("dir");
    let any = || ["--listen".to_string(), "127.0.0.1:0".into()];
    let mut one = Proc::new(root.path(), 1, &any());
    one.start().await;
    let c = one.client();
    c.create_dataset(dataset("a")).await.expect("create");
    assert!(c.remove_master(1).await.is_err_and(|e| e.is(Kind::Invalid)), "the last master cannot be removed");
    let join = |id: u64| {
        let mut args = any().to_vec();
        args.extend(["--join".into(), one.grpc.clone()]);
        Proc::new(root.path(), id, &args)
    };
    let (mut two, mut three) = (join(2), join(3));
    two.start().await;
    three.start().await;
    let voters = |s: &efc_proto::control::StatusReply| s.masters.iter().filter(|m| m.voter).count();
    eventually("three voters", || c.status(), |s| s.as_ref().is_ok_and(|s| voters(s) == 3)).await.expect("status");
    // A node whose id is already in use is rejected and logs the reason.
    let again = tempfile::tempdir().expect("dir");
    let mut args = any().to_vec();
    args.extend(["--join".into(), one.grpc.clone()]);
    let mut twin = Proc::new(again.path(), 2, &args);
    let out = twin.spawn();
    let mut rest = String::new();
    tokio::io::AsyncReadExt::read_to_string(&mut { out }, &mut rest).await.expect("ends");
    assert!(rest.is_empty() && twin.log().contains("in use"), "{rest} {}", twin.log());
    // With one of three masters dead, removing a live one would lose the majority.
    three.kill().await;
    assert!(c.remove_master(2).await.is_err_and(|e| e.is(Kind::Busy)));
    c.remove_master(3).await.expect("remove the dead");
    assert!(c.remove_master(3).await.is_err_and(|e| e.is(Kind::NotFound)));
    // The leader itself can be removed, and the remaining master takes over.
    let leader = c.status().await.expect("status").leader_node;
    let left = if leader == 1 { &two } else { &one };
    c.remove_master(leader).await.expect("remove the leader");
    let c = left.client();
    c.create_dataset(dataset("b")).await.expect("create on the remaining master");
    let s = c.status().await.expect("status");
    assert_eq!((voters(&s), s.leader_addr.as_str()), (1, left.grpc.as_str()));
    assert_eq!(names(&c).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lags_behind_the_log_gets_a_snapshot() {
    let mut g = Group::start(3, &["--snapshot-logs", "20"]).await;
    let lagging = g.follower().await;
    g.nodes[lagging].kill().await;
    let c = g.client();
    for n in 0..90 {
        c.create_dataset(dataset(&format!("d{n}"))).await.expect("create");
    }
    g.start_all().await;
    let want = c.status().await.expect("status").last_log;
    let node = &g.nodes[lagging];
    eventually("the lagging node's catch-up", || node.status(), |s| s.applied >= want && s.datasets == 90).await;
    assert!(node.log().contains("installed a snapshot"), "{}", node.log());
    // After another restart, it loads the snapshot from its own disk.
    g.nodes[lagging].kill().await;
    g.start_all().await;
    let node = &g.nodes[lagging];
    eventually("the reload of all datasets", || node.status(), |s| s.datasets == 90).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_changed_is_advertised() {
    let root = tempfile::tempdir().expect("dir");
    let mut p = Proc::new(root.path(), 1, &["--listen".into(), "127.0.0.1:0".into()]);
    p.start().await;
    let before = p.grpc.clone();
    p.kill().await;
    let held = std::net::TcpListener::bind(&before).expect("hold the old port");
    p.start().await;
    assert_ne!(p.grpc, before);
    let c = client(&[&p.grpc]);
    let s = eventually(
        "the new address",
        || c.status(),
        |s| s.as_ref().is_ok_and(|s| s.masters.iter().all(|m| m.addr == p.grpc)),
    );
    assert!(s.await.expect("status").leader);
    drop(held);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_master_reports_its_addresses_and_ends_with_its_lifeline() {
    let root = tempfile::tempdir().expect("dir");
    let line = format!(
        "exec {} master --node-id 1 --listen 127.0.0.1:0 --data-dir {} --lifeline",
        program("efc").expect("efc").display(),
        root.path().join("m").display()
    );
    let mut shell = tokio::process::Command::new("sh")
        .args(["-c", &line])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("sh");
    let mut out = tokio::io::BufReader::new(shell.stdout.take().expect("stdout"));
    let mut text = String::new();
    let read = tokio::io::AsyncBufReadExt::read_line(&mut out, &mut text);
    tokio::time::timeout(TIMEOUT, read).await.expect("ready").expect("read");
    assert!(text.starts_with("{\"grpc\":\"127.0.0.1:") && text.ends_with("}\n"), "{text}");
    drop(shell.stdin.take());
    // The pipe closes when the master exits.
    let end = tokio::io::AsyncReadExt::read_to_string(&mut out, &mut text);
    tokio::time::timeout(TIMEOUT, end).await.expect("ends with its lifeline").expect("read");
}

#[tokio::test]
async fn bad_flags_are_refused_in_one_sentence() {
    let root = tempfile::tempdir().expect("dir");
    let dir = root.path().join("m").display().to_string();
    for (more, want) in [
        (vec!["--peers", "2=h:1,3=h:2"], "--peers does not list this node"),
        (vec!["--peers", "1=h:1,1=h:2"], "twice"),
        (vec!["--peers", "1=h"], "is not ID=HOST:PORT"),
        (vec!["--listen", "0.0.0.0:0", "--insecure"], "--advertise"),
        (vec!["--listen", "0.0.0.0:0"], "--pki"),
        (vec!["--listen", "nonsense"], "--listen"),
        (vec!["--election", "100ms", "--heartbeat", "100ms"], "--election must be above"),
        (vec!["--worker-expire", "soon"], "is not a duration"),
        (vec!["--peers", "1=h:1", "--join", "h:2"], "cannot be used with"),
    ] {
        let mut args = vec!["--node-id", "1", "--data-dir", &dir];
        if !more.contains(&"--listen") {
            args.extend(["--listen", "127.0.0.1:0"]);
        }
        args.extend(&more);
        let run = tokio::process::Command::new(program("efc").expect("efc")).arg("master").args(&args).output();
        let out = tokio::time::timeout(TIMEOUT, run).await.expect("ends").expect("runs");
        let text = String::from_utf8_lossy(&out.stderr).to_string();
        assert!(!out.status.success() && text.contains(want), "{more:?}: {text}");
    }
}

/// TCP proxies that simulate the masters' DNS names. Each one can be pointed at another master. As
/// with DNS, that does not affect existing connections.
struct FakeDns {
    addrs: Vec<String>,
    /// For each name, the current target port and the port that its last connection used.
    ports: Vec<Arc<(AtomicU16, AtomicU16)>>,
}

impl FakeDns {
    async fn new(ports: &[u16]) -> FakeDns {
        let mut names = FakeDns { addrs: Vec::new(), ports: Vec::new() };
        for port in ports {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
            let port = Arc::new((AtomicU16::new(*port), AtomicU16::new(0)));
            names.addrs.push(listener.local_addr().expect("address").to_string());
            names.ports.push(port.clone());
            tokio::spawn(async move {
                while let Ok((mut near, _)) = listener.accept().await {
                    let (now, last) = &*port;
                    let port = now.load(Relaxed);
                    last.store(port, Relaxed);
                    tokio::spawn(async move {
                        // The proxy stops when either side closes.
                        if let Ok(mut far) = TcpStream::connect(("127.0.0.1", port)).await {
                            let _ = copy_bidirectional(&mut near, &mut far).await;
                        }
                    });
                }
            });
        }
        names
    }

    fn point_to(&self, name: usize, port: u16) {
        self.ports[name].0.store(port, Relaxed);
    }
}

/// After a Kubernetes node restarts, its pods may swap addresses, and DNS stays stale for a while.
#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_resolved_to_the_wrong_master_is_resolved_again() {
    let root = tempfile::tempdir().expect("dir");
    let ports = [free_port(), free_port(), free_port()];
    let names = FakeDns::new(&ports).await;
    let list: Vec<String> = names.addrs.iter().enumerate().map(|(i, addr)| format!("{}={addr}", i + 1)).collect();
    let node = |(i, port): (usize, &u16)| {
        let args = ["--peers", &list.join(","), "--listen", &format!("127.0.0.1:{port}")].map(String::from);
        Proc::new(root.path(), i as u64 + 1, &args)
    };
    let mut group = Group::of(ports.iter().enumerate().map(node).collect(), root).await;
    let leader = group.leader().await;
    let (other, last) = ((leader + 1) % 3, (leader + 2) % 3);

    names.point_to(leader, ports[other]);
    let client = client(&[&names.addrs[leader]]);
    let back = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        names.point_to(leader, ports[leader]);
    };
    let (made, ()) = tokio::join!(client.create_dataset(dataset("a")), back);
    made.expect("the leader is found");

    group.nodes[last].kill().await;
    names.point_to(last, ports[other]);
    let reached = async || names.ports[last].1.load(Relaxed);
    eventually("a connection to the wrong master", reached, |port| *port == ports[other]).await;
    names.point_to(last, ports[last]);
    group.nodes[last].start().await;
}

async fn wait_until_voter(node: &Proc) {
    eventually("the master's vote", || node.http_get("/healthz"), |answer| answer == "200 ok\n").await;
}

/// In Kubernetes, a master may move to another node and later come back to its first one.
#[tokio::test(flavor = "multi_thread")]
async fn a_master_that_finds_a_replaced_directory_rejoins() {
    let mut g = Group::start(3, &[]).await;
    let (dir, old) = (g.nodes[0].dir.clone(), g.nodes[0].dir.with_extension("old"));
    g.nodes[0].kill().await;
    std::fs::rename(&dir, &old).expect("keep the directory");
    g.start_all().await;
    wait_until_voter(&g.nodes[0]).await;
    g.client().create_dataset(dataset("meanwhile")).await.expect("create");
    g.nodes[0].kill().await;
    std::fs::remove_dir_all(&dir).and_then(|()| std::fs::rename(&old, &dir)).expect("bring it back");
    g.start_all().await;
    wait_until_voter(&g.nodes[0]).await;
    g.nodes[1].kill().await;
    g.client().create_dataset(dataset("after")).await.expect("a majority with the master that came back");
    assert_eq!(names(&g.client()).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_that_lose_their_disks_one_after_another_form_a_new_group() {
    let mut g = Group::start(3, &[]).await;
    for node in &mut g.nodes[..2] {
        node.kill().await;
        std::fs::remove_dir_all(&node.dir).expect("wipe");
    }
    let outs = [g.nodes[0].spawn(), g.nodes[1].spawn()];
    eventually("the survivor's advice", async || g.nodes[2].log(), |log| log.contains("has lost its data")).await;
    g.nodes[2].kill().await;
    let listed = g.nodes[0].client().with_deadline(Duration::from_secs(1)).list_datasets().await;
    assert!(listed.is_err(), "an empty master must not claim that there are no datasets");
    std::fs::remove_dir_all(&g.nodes[2].dir).expect("wipe");
    g.start_all().await;
    g.client().create_dataset(dataset("a")).await.expect("create");
    drop(outs);
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_that_were_taken_for_lost_give_way_to_the_rebuilt_group() {
    let mut g = Group::start(3, &["--lease", "2s"]).await;
    g.client().create_dataset(dataset("known")).await.expect("create");
    eventually("the dataset on the survivor", || g.nodes[2].status(), |status| status.datasets == 1).await;
    g.nodes[2].kill().await;
    g.client().create_dataset(dataset("lost")).await.expect("create");
    g.nodes[0].kill().await;
    g.nodes[1].kill().await;
    let out = g.nodes[2].spawn();
    let (survivor, addr) = (g.nodes[2].client(), g.nodes[2].grpc.clone());
    eventually("the survivor's start", || survivor.status_of(&addr), Result::is_ok).await.expect("status");
    survivor.rebuild_at(&addr, true).await.expect("rebuild");
    g.nodes[2].ready(out).await;
    survivor.create_dataset(dataset("new")).await.expect("create");

    // The old members are a majority of the old group, and have the longer history.
    for mut out in [g.nodes[0].spawn(), g.nodes[1].spawn()] {
        let mut text = String::new();
        let exit = tokio::io::AsyncReadExt::read_to_string(&mut out, &mut text);
        tokio::time::timeout(TIMEOUT, exit).await.expect("the master exits").expect("read");
    }
    for node in &mut g.nodes[..2] {
        assert!(node.log().contains("set aside"), "{}", node.log());
        node.kill().await;
        node.start().await;
        wait_until_voter(node).await;
    }
    g.nodes[2].kill().await;
    g.leader().await;
    assert_eq!(names(&g.client()).await, ["known", "new"].map(String::from).into());
}
