//! Tests a worker that answers pings, but whose link is far slower than those of the others.

use crate::support::{FakeOrigin, MIB, config, member, memory, options, pattern, peers_with, read, start};
use efc_client::peers::PeersOptions;
use efc_common::id::WorkerId;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Relays connections to `target`, and its replies at 40 KiB/s. Returns the relay's address and the
/// number of bytes in those replies.
async fn slow_relay(target: String) -> (String, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let relay = (listener.local_addr().expect("address").to_string(), Arc::<AtomicU64>::default());
    let relayed = relay.1.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut requests, mut to_client) = client.into_split();
            let (mut replies, mut to_worker) = TcpStream::connect(&target).await.expect("connect").into_split();
            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_worker).await });
            let (relayed, mut buffer) = (relayed.clone(), [0; 1024]);
            tokio::spawn(async move {
                while let Ok(n @ 1..) = replies.read(&mut buffer).await
                    && to_client.write_all(&buffer[..n]).await.is_ok()
                {
                    relayed.fetch_add(n as u64, Relaxed);
                    tokio::time::sleep(Duration::from_millis(25)).await;
                }
            });
        }
    });
    relay
}

#[tokio::test]
async fn reads_leave_a_worker_whose_data_trickles() {
    let origin = FakeOrigin::new();
    let slow = start(config("slow", memory(64 << 20)), &origin).await;
    let fast = start(config("fast", memory(64 << 20)), &origin).await;
    let (addr, relayed) = slow_relay(slow.addr().into()).await;
    let options = PeersOptions { hedge_after: Duration::from_millis(300), ..options() };
    let peers = peers_with(vec![member("slow", &addr), member("fast", fast.addr())], options);
    // Tiny files connect to both workers.
    for (i, size) in [100; 16].into_iter().chain([MIB as usize; 16]).enumerate() {
        let data = pattern(i as u64, size);
        let file = origin.put(&format!("f{i}"), "1", data.clone());
        assert!(read(&peers, &file, 0..file.size).await.expect("read").0 == data);
    }
    assert!(peers.avoided_workers().contains(&WorkerId("slow".into())));
    assert!(relayed.load(Relaxed) < MIB, "not even one file may have come over the slow link");
}
