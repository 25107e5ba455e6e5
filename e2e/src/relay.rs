//! A TCP relay that stops in the middle of a transfer.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

struct Valve {
    /// How many more bytes may reach the server.
    allowance: AtomicU64,
    /// How often the connections have been broken.
    breaks: AtomicU64,
    is_dropped: AtomicBool,
}

/// Passes connections on to a port on this host, until it is dropped.
pub struct Relay {
    /// The port for clients.
    pub port: u16,
    valve: Arc<Valve>,
}

impl Relay {
    /// Starts a relay to the server at the port `to`.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start(to: u16) -> io::Result<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let valve = Arc::new(Valve { allowance: u64::MAX.into(), breaks: 0.into(), is_dropped: false.into() });
        let relay = Relay { port: listener.local_addr()?.port(), valve: valve.clone() };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !valve.is_dropped.load(SeqCst)) {
                let valve = valve.clone();
                std::thread::spawn(move || valve.pass(client, to));
            }
        });
        Ok(relay)
    }

    /// Lets only this many more bytes reach the server. The others wait.
    pub fn stall_after(&self, bytes: u64) {
        self.valve.allowance.store(bytes, SeqCst);
    }

    /// Returns whether those bytes have passed.
    pub fn is_stalled(&self) -> bool {
        self.valve.allowance.load(SeqCst) == 0
    }

    /// Ends the stall. With `breaks`, the waiting bytes are lost with their connections.
    pub fn resume(&self, breaks: bool) {
        self.valve.breaks.fetch_add(breaks.into(), SeqCst);
        self.stall_after(u64::MAX);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.valve.is_dropped.store(true, SeqCst);
        self.resume(true);
        // This wakes the listener.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl Valve {
    fn pass(&self, mut client: TcpStream, to: u16) -> io::Result<()> {
        let (mut server, breaks) = (TcpStream::connect(("127.0.0.1", to))?, self.breaks.load(SeqCst));
        let mut replies = (server.try_clone()?, client.try_clone()?);
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        std::thread::spawn(move || io::copy(&mut replies.0, &mut replies.1));
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = client.read(&mut buffer) {
            let take = |left: u64| (left > 0).then(|| left.saturating_sub(count as u64));
            while self.allowance.try_update(SeqCst, SeqCst, take).is_err() {
                std::thread::sleep(Duration::from_millis(10));
            }
            if self.breaks.load(SeqCst) != breaks || server.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        client.shutdown(Shutdown::Both).and(server.shutdown(Shutdown::Both))
    }
}
