//! Tests writes, including their behaviour when the server restarts.

use super::*;

/// Simulates a server that buffers writes in memory and loses them when it restarts.
#[derive(Default)]
struct Disk {
    stable: Vec<u8>,
    memory: Vec<u8>,
    /// The number of restarts, which serves as the write verifier.
    boots: u32,
    /// The server restarts when it has handled one of these numbers of calls.
    restart_after: Vec<usize>,
    calls: usize,
    /// The procedure number of each call, and whether the call was a stable WRITE.
    log: Vec<(u32, bool)>,
}

impl Disk {
    fn restart(&mut self) {
        self.memory = self.stable.clone();
        self.boots += 1;
    }

    fn handle(&mut self, call: ReceivedCall) -> ScriptedReply {
        let mut r = call.arguments;
        let mut results = Results::default().words(&[0]);
        let mut stable = false;
        match call.procedure {
            1 => results = results.with(attributes(self.memory.len() as u64, 1)),
            7 => {
                r.opaque(64).expect("handle");
                let at = r.u64().expect("offset") as usize;
                let count = r.u32().expect("count");
                stable = r.u32().expect("stable") == 2;
                let data = r.opaque(1 << 20).expect("data");
                assert_eq!((data.len() as u32, r.0.len()), (count, 0));
                // Simulate short writes by accepting at most 1,000 bytes of a small WRITE.
                let data = if data.len() < 4096 { data.slice(..data.len().min(1000)) } else { data };
                self.memory.resize(self.memory.len().max(at + data.len()), 0);
                self.memory[at..at + data.len()].copy_from_slice(&data);
                if stable {
                    self.stable = self.memory.clone();
                }
                results = results.words(&[0, 0, data.len() as u32, if stable { 2 } else { 0 }, 0, self.boots]);
            }
            19 => return fsinfo(1 << 20),
            21 => {
                self.stable = self.memory.clone();
                results = results.words(&[0, 0, 0, self.boots]);
            }
            other => panic!("procedure {other}"),
        }
        self.log.push((call.procedure, stable));
        self.calls += 1;
        if self.restart_after.contains(&self.calls) {
            self.restart();
        }
        ScriptedReply::Results(results.0)
    }
}

async fn disk() -> (FakeServer, Nfs, Arc<parking_lot::Mutex<Disk>>) {
    let disk = Arc::new(parking_lot::Mutex::new(Disk::default()));
    let server = FakeServer::start({
        let disk = disk.clone();
        move |call| disk.lock().handle(call)
    });
    let server = server.await;
    let nfs = server.client(&[]);
    (server, nfs, disk)
}

fn put(image: &mut Vec<u8>, at: usize, data: &[u8]) {
    image.resize(image.len().max(at + data.len()), 0);
    image[at..at + data.len()].copy_from_slice(data);
}

/// Four writes that need six WRITEs, two of them short.
fn writes() -> (Vec<(u64, Bytes)>, Vec<u8>) {
    let mut want = Vec::new();
    let write = |(at, len): (usize, usize)| {
        put(&mut want, at, &pattern(at as u64, len));
        (at as u64, Bytes::from(pattern(at as u64, len)))
    };
    ([(0, 1_500_000), (3_000_000, 10_000), (2_000_000, 1500), (2_500_000, 5000)].map(write).into(), want)
}

#[tokio::test]
async fn writes_are_sent_again_if_the_server_restarts_before_their_commit() {
    for calls in 1..=7 {
        let (_server, nfs, disk) = disk().await;
        let (writes, want) = writes();
        disk.lock().restart_after = vec![calls];
        nfs.open(&dir(), true).await.expect("open").write_durably(&writes).await.expect("write");
        let mut disk = disk.lock();
        disk.restart();
        assert!(disk.stable == want, "a restart after {calls} calls");
        let commits = disk.log.iter().filter(|call| call.0 == 21).count();
        assert_eq!(commits, if calls <= 6 { 2 } else { 1 }, "a restart after {calls} calls");
    }
}

#[tokio::test]
async fn a_single_write_is_stable_and_needs_no_commit() {
    let (_server, nfs, disk) = disk().await;
    nfs.open(&dir(), true).await.expect("open").write(0, pattern(0, 5000).into()).await.expect("write");
    // This server sends no attributes, so a GETATTR follows.
    assert_eq!(disk.lock().log, [(7, true), (1, false)]);
}

#[tokio::test]
async fn a_write_fails_if_the_server_keeps_restarting() {
    let (_server, nfs, disk) = disk().await;
    let (writes, _) = writes();
    disk.lock().restart_after = (3..100).step_by(3).collect();
    let e = nfs.open(&dir(), true).await.expect("open").write_durably(&writes).await.expect_err("lost writes");
    assert_eq!((e.kind(), e.retry()), (Kind::Unavailable, Retry::Later), "{e}");
}
