//! A TCP relay that makes a server on this machine look distant. The Python benchmarks use it.
//!
//! Every byte is delayed by half a round trip in each direction, so concurrent requests overlap as
//! they do on a real link.

use clap::Parser;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// What an object store gives one connection, in MB/s.
const CONNECTION_MB: f64 = 80.0;
/// How far a sender may get ahead. It would take a longer wait for a store that does not answer.
const BACKLOG_MAX: Duration = Duration::from_millis(200);
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/// The requests by method, and the bytes by direction.
static COUNTS: Mutex<BTreeMap<&str, usize>> = Mutex::new(BTreeMap::new());

/// Relay connections to a server on loopback, with a delay.
#[derive(Parser)]
struct Args {
    /// The port to listen on.
    port: u16,
    /// The server's port.
    server: u16,
    /// The round-trip time in milliseconds.
    round_trip_ms: u64,
    /// A port that answers each connection with the counters, as one line of JSON.
    counters: Option<u16>,
    /// The address to listen on.
    #[arg(long, default_value = "127.0.0.1")]
    listen: IpAddr,
    /// What one connection can send to the server, in MB/s.
    #[arg(long, default_value_t = CONNECTION_MB)]
    upload_mb: f64,
    /// What one connection can receive from the server, in MB/s.
    #[arg(long, default_value_t = CONNECTION_MB)]
    download_mb: f64,
}

fn count(name: &'static str, amount: usize) {
    *COUNTS.lock().unwrap_or_else(PoisonError::into_inner).entry(name).or_default() += amount;
}

/// Returns the kind of the request that starts `chunk`. HTTP clients do not pipeline, so each
/// request starts one.
fn request_in(chunk: &[u8]) -> Option<&'static str> {
    let line = String::from_utf8_lossy(chunk[..chunk.len().min(2048)].split(|byte| *byte == b'\r').next()?);
    let method = METHODS.into_iter().find(|method| line.starts_with(&format!("{method} /")))?;
    let is_list = method == "GET" && ["list-type=", "delimiter=", "prefix="].iter().any(|query| line.contains(query));
    Some(if is_list { "LIST" } else { method })
}

fn relay(mut from: TcpStream, mut to: TcpStream, (delay, mb_per_second): (Duration, f64), direction: &'static str) {
    let (queue, arrivals) = sync_channel::<(Instant, Vec<u8>)>(256);
    spawn(move || {
        for (due, chunk) in arrivals {
            sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                return drop(to.shutdown(Shutdown::Both));
            }
        }
        drop(to.shutdown(Shutdown::Write));
    });
    let (mut buffer, mut free_at) = (vec![0; 256 << 10], Instant::now());
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        count(direction, length);
        request_in(&buffer[..length]).filter(|_| direction == "up").into_iter().for_each(|kind| count(kind, 1));
        free_at = free_at.max(Instant::now()) + Duration::from_secs_f64(length as f64 / 1e6 / mb_per_second);
        if queue.send((free_at + delay, buffer[..length].to_vec())).is_err() {
            return drop(from.shutdown(Shutdown::Both));
        }
        sleep(free_at.saturating_duration_since(Instant::now() + BACKLOG_MAX));
    }
}

fn main() -> std::io::Result<()> {
    let args = Args::parse();
    let delay = Duration::from_millis(args.round_trip_ms) / 2;
    if let Some(port) = args.counters {
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        spawn(move || {
            for mut client in listener.incoming().flatten() {
                let counts = serde_json::json!(*COUNTS.lock().unwrap_or_else(PoisonError::into_inner));
                drop(writeln!(client, "{counts}"));
            }
        });
    }
    for client in TcpListener::bind((args.listen, args.port))?.incoming().flatten() {
        let Ok(server) = TcpStream::connect(("127.0.0.1", args.server)) else { continue };
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (to_client, from_server) = (client.try_clone()?, server.try_clone()?);
        spawn(move || relay(client, server, (delay, args.upload_mb), "up"));
        spawn(move || relay(from_server, to_client, (delay, args.download_mb), "down"));
    }
    Ok(())
}
