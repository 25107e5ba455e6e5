//! Simulates separate hosts with network namespaces, so that a test can cut a mount off from the
//! network. A veth pair connects each namespace to a bridge on this host.

use anyhow::{Context, Result, ensure};
use efc_testkit::port::Port;
use std::process::Command;

fn ip(args: &str) -> Result<()> {
    let out = Command::new("ip").args(args.split_whitespace()).output().context("ip (iproute2)")?;
    ensure!(out.status.success(), "ip {args}: {}", String::from_utf8_lossy(&out.stderr));
    Ok(())
}

/// A network namespace that acts as a separate host.
#[derive(Debug)]
pub struct NetNamespace {
    /// The namespace's name, as used in `nsenter --net=/run/netns/NAME`.
    pub name: String,
    /// The name of the veth pair's end outside the namespace.
    outer: String,
}

impl NetNamespace {
    /// Disconnects the namespace if `off` is true, and reconnects it otherwise.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn cut(&self, off: bool) -> Result<()> {
        ip(&format!("link set {} {}", self.outer, if off { "down" } else { "up" }))
    }
}

impl Drop for NetNamespace {
    fn drop(&mut self) {
        // Deleting one end removes the whole veth pair. `drop` cannot report errors.
        let _ = ip(&format!("link del {}", self.outer));
        let _ = ip(&format!("netns del {}", self.name));
    }
}

/// A network of namespaces that can reach each other and this host.
#[derive(Debug)]
pub struct Lan {
    /// The namespaces.
    pub nodes: Vec<NetNamespace>,
    bridge: String,
    /// The number of this port names the subnet and the devices, so no other test can have them.
    reservation: Port,
}

impl Lan {
    /// Creates a network of `n` namespaces.
    ///
    /// # Errors
    /// Fails without root privileges or iproute2.
    pub fn new(n: usize) -> Result<Lan> {
        let reservation = Port::lease()?;
        let id = reservation.number();
        let mut lan = Lan { nodes: Vec::new(), bridge: format!("efc{id}"), reservation };
        let bridge = lan.bridge.clone();
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!("addr add {}/24 dev {bridge}", lan.host()))?;
        ip(&format!("link set {bridge} up"))?;
        for i in 0..n {
            let (name, outer) = (format!("efc-{id}-{i}"), format!("efc{id}v{i}"));
            let inner = format!("{outer}n");
            ip(&format!("netns add {name}"))?;
            lan.nodes.push(NetNamespace { name: name.clone(), outer: outer.clone() });
            ip(&format!("link add {outer} type veth peer name {inner} netns {name}"))?;
            ip(&format!("link set {outer} master {bridge} up"))?;
            ip(&format!("-n {name} addr add {}/24 dev {inner}", lan.address(i)))?;
            ip(&format!("-n {name} link set {inner} up"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }
        Ok(lan)
    }

    /// Leaves the namespaces with only IPv6, and returns this host's address for them.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn switch_to_ipv6(&self) -> Result<String> {
        let prefix = format!("fd00:{:x}::", self.reservation.number());
        ip(&format!("addr add {prefix}1/64 dev {} nodad", self.bridge))?;
        for (i, NetNamespace { name, outer }) in self.nodes.iter().enumerate() {
            ip(&format!("-n {name} -4 addr flush dev {outer}n"))?;
            ip(&format!("-n {name} addr add {prefix}{}/64 dev {outer}n nodad", i + 2))?;
        }
        Ok(format!("{prefix}1"))
    }

    /// Returns this host's address on the network.
    pub fn host(&self) -> String {
        self.address_with(1)
    }

    /// Returns the address of the namespace with the index `node`.
    pub fn address(&self, node: usize) -> String {
        self.address_with(node + 2)
    }

    fn address_with(&self, last_byte: usize) -> String {
        let [high, low] = self.reservation.number().to_be_bytes();
        format!("10.{high}.{low}.{last_byte}")
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.nodes.clear();
        // `drop` cannot report errors.
        let _ = ip(&format!("link del {}", self.bridge));
    }
}
