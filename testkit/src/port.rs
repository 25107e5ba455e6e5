//! Reserves TCP ports for test servers.
//!
//! Each reservation holds a lock on a file named after the port, so concurrent test processes never
//! pick the same one. The ports are below the kernel's ephemeral range, which starts at 32768 on
//! Linux, so outgoing connections cannot take them either.

use crate::process::scratch_root;
use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{File, OpenOptions};
use std::net::{Ipv4Addr, TcpListener};

const FIRST: u16 = 10_000;
const LAST: u16 = 32_000;

/// A TCP port that stays reserved until this value is dropped.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _lock: Flock<File>,
}

impl Port {
    /// Reserves an unused port.
    ///
    /// # Errors
    /// Fails if the scratch directory is not writable or no port is free.
    pub fn lease() -> Result<Port> {
        let dir = scratch_root()?.join("ports");
        std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        for _ in 0..2000 {
            let number = rand::random_range(FIRST..LAST);
            let path = dir.join(number.to_string());
            let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path)?;
            let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else { continue };
            // A program that ignores our locks may be using the port.
            if TcpListener::bind((Ipv4Addr::UNSPECIFIED, number)).is_ok() {
                return Ok(Port { number, _lock: lock });
            }
        }
        bail!("no free port between {FIRST} and {LAST}")
    }

    /// Reserves `N` ports.
    ///
    /// # Errors
    /// See [`Port::lease`].
    pub fn lease_many<const N: usize>() -> Result<[Port; N]> {
        let ports = (0..N).map(|_| Port::lease()).collect::<Result<Vec<_>>>()?;
        Ok(ports.try_into().expect("N ports were leased"))
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn leases_are_distinct_and_can_be_bound() {
        let leases: Vec<Port> = (0..50).map(|_| Port::lease().unwrap()).collect();
        let numbers: HashSet<u16> = leases.iter().map(Port::number).collect();
        assert_eq!(numbers.len(), 50);
        for port in numbers {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
}
