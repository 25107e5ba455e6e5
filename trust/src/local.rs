//! Finds the user at the other end of a loopback TCP connection, so that listeners can tell root
//! from the other users of a host.
//!
//! `SO_PEERCRED` works only on Unix sockets. For TCP, the kernel's socket table names the owner of
//! each socket. A closed socket appears there with user 0, so only established sockets count.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;

/// Returns whether the peer's socket belongs to root or to the user of this process. `peer` and
/// `own` are the two ends of the connection.
pub(crate) fn is_privileged(peer: SocketAddr, own: SocketAddr) -> bool {
    owner(peer, own).is_some_and(|uid| uid == 0 || uid == rustix::process::geteuid().as_raw())
}

/// Returns the user of the peer's socket, if that is on this host.
pub(crate) fn owner(peer: SocketAddr, own: SocketAddr) -> Option<u32> {
    let ends = [peer, own].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
    owner_from_netlink(ends).unwrap_or_else(|| owner_from_proc(ends))
}

/// Returns whether the peer has closed its end of `socket`.
pub(crate) fn has_hung_up(socket: &impl AsFd) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

fn octets(end: SocketAddr) -> Vec<u8> {
    match end.ip() {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// Looks up one socket, as sock_diag(7) describes. The outer `None` means that the lookup failed,
/// and the inner one that the socket is not established.
fn owner_from_netlink(ends: [SocketAddr; 2]) -> Option<Option<u32>> {
    let family = if ends[0].is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    // The request is an `nlmsghdr` of 16 bytes, followed by an `inet_diag_req_v2`.
    let mut request = [0; 72];
    let mut put = |at: usize, bytes: &[u8]| request[at..][..bytes.len()].copy_from_slice(bytes);
    put(0, &72_u32.to_ne_bytes());
    put(4, &SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    put(6, &NLM_F_REQUEST.to_ne_bytes());
    put(16, &[family.as_raw() as u8, IPPROTO_TCP]);
    for (index, end) in ends.into_iter().enumerate() {
        put(24 + 2 * index, &end.port().to_be_bytes());
        put(28 + 16 * index, &octets(end));
    }
    put(64, &[0xff; 8]); // INET_DIAG_NOCOOKIE

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol).ok()?;
    rustix::net::send(&socket, &request, SendFlags::empty()).ok()?;
    // The reply is an `nlmsghdr` and an `inet_diag_msg`, which is read up to `idiag_uid`.
    let mut reply = [0; 84];
    let (len, _) = rustix::net::recv(&socket, &mut reply, RecvFlags::empty()).ok()?;
    let state = reply[17];
    let uid = u32::from_ne_bytes(*reply.last_chunk()?);
    let is_found = len == reply.len() && reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    is_found.then_some((state == TCP_ESTABLISHED).then_some(uid))
}

/// Scans the whole socket table. This is slower, but it works without the `tcp_diag` module.
fn owner_from_proc(ends: [SocketAddr; 2]) -> Option<u32> {
    let table = fs_err::read_to_string(if ends[0].is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" }).ok()?;
    let [peer, own] = ends.map(|end| {
        let word = |bytes: &[u8]| format!("{:08X}", u32::from_ne_bytes(std::array::from_fn(|i| bytes[i])));
        format!("{}:{:04X}", octets(end).chunks(4).map(word).collect::<String>(), end.port())
    });
    let (_, rest) = table.split_once(&format!(": {peer} {own} {TCP_ESTABLISHED:02X} "))?;
    rest.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn only_an_open_socket_of_root_is_privileged() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap();
        for uid in [0, 65534] {
            let connect = move || {
                rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(uid)).expect("the test runs as root");
                TcpStream::connect(own).unwrap()
            };
            let client = std::thread::spawn(connect).join().unwrap();
            let (_server, peer) = listener.accept().unwrap();
            assert_eq!(is_privileged(peer, own), uid == 0);
            assert_eq!(owner_from_netlink([peer, own]), Some(Some(uid)));
            assert_eq!(owner_from_proc([peer, own]), Some(uid));
            drop(client);
            assert!(!is_privileged(peer, own));
        }
    }
}
