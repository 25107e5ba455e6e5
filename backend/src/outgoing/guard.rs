//! Decides which addresses the connections of a source may reach.
//!
//! Whoever names an endpoint reads its answers as files. The guard therefore keeps a source away
//! from what only this host should see:
//!
//! - No source reaches a cloud's metadata service, which hands out the host's credentials.
//! - A source on another host cannot lead to this host's loopback, by a redirect or by changing
//!   what its name resolves to. Services there trust their callers.

use efc_common::{Error, Kind};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::net::lookup_host;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The metadata services that no name may lead to: the common one, and those of AWS (two), Tencent,
/// Alibaba Cloud, Volcengine, Azure, Oracle, AWS (two), Google, Oracle, Akamai and Scaleway.
const METADATA_SERVICES: [IpAddr; 14] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 0, 23)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(100, 96, 0, 96)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)),
];
/// Their names, which a proxy may be able to resolve even if this host is not.
const METADATA_NAMES: [&str; 6] = [
    "metadata",
    "metadata.goog",
    "metadata.google.internal",
    "metadata.tencentyun.com",
    "instance-data",
    "instance-data.ec2.internal",
];
/// Inside Tencent Cloud, its object store has link-local addresses.
const LINK_LOCAL_STORE: &str = ".myqcloud.com";
/// How long to wait for the addresses of a host behind a proxy. Often only the proxy has DNS.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The guard of one source.
#[derive(Default)]
pub(super) struct Guard {
    /// The first host that was checked. Every other one comes from a redirect.
    endpoint: OnceLock<String>,
    /// Whether the endpoint has ever been on another host.
    is_remote: AtomicBool,
}

impl Guard {
    /// Returns the addresses of `host` that the source may reach. The caller must connect to these,
    /// because a second lookup could return others.
    pub(super) async fn resolve(&self, host: &str) -> Result<Vec<SocketAddr>, BoxError> {
        let mut found = lookup(host).await?;
        let verdicts = self.judge(host, &found);
        if !verdicts.iter().any(Result::is_ok) {
            return Err(verdicts.into_iter().find_map(Result::err).map_or("no address".into(), Into::into));
        }
        let mut verdicts = verdicts.iter();
        found.retain(|_| verdicts.next().is_some_and(Result::is_ok));
        Ok(found)
    }

    /// Checks a `host` that a proxy will resolve. It may pick any address, so all must be allowed.
    pub(super) async fn check_proxied(&self, host: &str) -> Result<(), Error> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        if METADATA_NAMES.contains(&host.as_str()) {
            return Err(refused(&host, "a cloud's metadata service"));
        }
        let found = tokio::time::timeout(PROXIED_LOOKUP_TIMEOUT, lookup(&host)).await;
        self.judge(&host, &found.ok().and_then(Result::ok).unwrap_or_default()).into_iter().collect()
    }

    /// Returns a verdict for each of the addresses of `host`.
    fn judge(&self, host: &str, found: &[SocketAddr]) -> Vec<Result<(), Error>> {
        let ips = found.iter().map(|address| destination(address.ip()));
        let is_here = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
        if self.endpoint.get_or_init(|| host.into()) == host && (found.is_empty() || !ips.clone().all(is_here)) {
            self.is_remote.store(true, Relaxed);
        }
        let verdict = |ip: IpAddr| {
            let is_link_local = match ip {
                IpAddr::V4(ip) => ip.is_link_local() && !host.ends_with(LINK_LOCAL_STORE),
                IpAddr::V6(ip) => ip.is_unicast_link_local(),
            };
            if is_link_local || METADATA_SERVICES.contains(&ip) {
                Err(refused(host, &format!("{ip}, where clouds have their metadata service")))
            } else if is_here(ip) && self.is_remote.load(Relaxed) {
                Err(refused(host, "this host's loopback, although the endpoint is on another host"))
            } else {
                Ok(())
            }
        };
        ips.map(verdict).collect()
    }
}

async fn lookup(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host((host.trim_matches(['[', ']']), 0)).await?.collect())
}

/// Returns the IPv4 address that an IPv6 address stands for, or else `ip` itself.
fn destination(ip: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = ip else { return ip };
    match v6.segments() {
        _ if v6.is_loopback() => ip,
        // Compatible, mapped and translated addresses, NAT64, and 6to4.
        [0, 0, 0, 0, 0 | 0xffff, 0 | 0xffff, high, low] | [0x64, 0xff9b, .., high, low] | [0x2002, high, low, ..] => {
            Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into()
        }
        _ => ip,
    }
}

fn refused(host: &str, what: &str) -> Error {
    Error::new(Kind::Invalid, format!("EFC does not connect to {host}, which leads to {what}: check endpoint="))
}

/// Returns the guard's refusal, if that is why a request has failed. A retry would be pointless.
pub(crate) fn refusal_in(e: &(dyn std::error::Error + 'static)) -> Option<Error> {
    e.downcast_ref().map(Error::share).or_else(|| refusal_in(e.source()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_spelling_of_a_metadata_service_is_allowed() {
        let spellings = "169.254.169.254 169.254.170.23 169.254.0.23 2852039166 0xa9fea9fe 0251.0376.0251.0376 \
            169.254.43518 100.100.100.200 168.63.129.16 [::ffff:169.254.169.254] [::a9fe:a9fe] [::ffff:0:a9fe:a9fe] \
            [64:ff9b::6464:64c8] [2002:a9fe:a9fe::1] [fd00:ec2::254] [fd20:ce::254] [fe80::a9fe:a9fe]";
        for host in spellings.split_whitespace() {
            let e = Guard::default().resolve(host).await.expect_err(host);
            assert!(refusal_in(&*e).is_some_and(|e| e.message().contains("metadata service")), "{host}: {e}");
            Guard::default().check_proxied(host).await.expect_err(host);
        }
        for host in ["Metadata.Google.Internal.", "169.254.169.254."] {
            Guard::default().check_proxied(host).await.expect_err(host);
        }
        for host in ["10.0.0.5", "100.100.100.201", "[fd00::1]", "[64:ff9b::a00:5]", "localhost", "[::1]"] {
            Guard::default().resolve(host).await.expect(host);
        }
    }

    #[test]
    fn only_an_endpoint_on_the_loopback_leads_to_the_loopback() {
        let allowed = |guard: &Guard, host, ips: &[&str]| {
            let found = Vec::from_iter(ips.iter().map(|ip| SocketAddr::new(ip.parse().expect(ip), 0)));
            Vec::from_iter(guard.judge(host, &found).iter().map(Result::is_ok))
        };
        let local = Guard::default();
        assert_eq!(allowed(&local, "mirror", &["127.0.1.1"]), [true]);
        assert_eq!(allowed(&local, "cdn", &["10.0.0.5"]), [true]);
        assert_eq!(allowed(&local, "localhost", &["::1"]), [true]);
        let remote = Guard::default();
        assert_eq!(allowed(&remote, "store", &["127.0.0.1", "10.0.0.5"]), [false, true]);
        assert_eq!(allowed(&remote, "store", &["127.0.0.1"]), [false]);
        assert_eq!(allowed(&remote, "other", &["0.0.0.0", "::", "::1", "::ffff:127.0.0.2"]), [false; 4]);
        let link_local = ["169.254.0.47", "169.254.0.23", "169.254.169.254"];
        assert_eq!(allowed(&remote, "b.cos.ap-beijing.myqcloud.com", &link_local), [true, false, false]);
    }
}
