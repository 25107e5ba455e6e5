//! Roles, and the identity of a peer as derived from its certificate.
//!
//! A certificate encodes its holder's role as the DNS name `ROLE.efc.internal`. Any certificate
//! tool can add such a name, and a TLS client can check a server's role in the same way as a web
//! server's host name.
//!
//! A *tenant* is a client that may access only certain datasets. Its certificate lists them as
//! `DATASET.read.efc.internal` or `DATASET.write.efc.internal`.
//!
//! A join token has the name `ROLE.token.efc.internal` instead, so it lacks the role itself.
//! The first DNS name outside this domain is the holder's name. A certificate without one is
//! *shared*, like the one that all workers of a DaemonSet get from a single Secret.

use crate::issuance::Issuance;
use efc_common::fair::CallerId;
use efc_common::{Error, Kind, Result};
use rustls::pki_types::{CertificateDer, ServerName};
use std::fmt;
use std::net::IpAddr;

/// The suffix of all role and permission names. `.internal` is reserved for private use, so no
/// public certificate contains it.
pub(crate) const DOMAIN: &str = ".efc.internal";
/// The access labels, which go between a dataset name and [`DOMAIN`].
const READ: &str = "read";
const WRITE: &str = "write";
/// The label that goes between the role of a join token and [`DOMAIN`].
const TOKEN: &str = ".token";

/// What a process or a person may do in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Role {
    /// A person or a controller who manages datasets, volumes and members.
    Admin,
    /// A member of the Raft group.
    Master,
    /// A member of the cache ring.
    Worker,
    /// A mount that may access any source.
    Client,
    /// A mount that may access only the datasets in its certificate.
    Tenant,
    /// An observer, such as a monitoring system, that may see the cluster's state but no files.
    ReadOnly,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 6] = [Role::Admin, Role::Master, Role::Worker, Role::Client, Role::Tenant, Role::ReadOnly];

    /// Returns the name used in certificates and options.
    pub fn name(self) -> &'static str {
        match self {
            Role::Admin => "admin",
            Role::Master => "master",
            Role::Worker => "worker",
            Role::Client => "client",
            Role::Tenant => "tenant",
            Role::ReadOnly => "read-only",
        }
    }

    /// Returns the role called `name`, if there is one.
    pub fn from_name(name: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|r| r.name() == name)
    }

    /// Returns the DNS name that gives a certificate this role.
    pub fn dns_name(self) -> String {
        format!("{}{DOMAIN}", self.name())
    }

    /// Returns the name that a client expects in the certificate of a server with this role.
    pub(crate) fn server_name(self) -> Result<ServerName<'static>> {
        let name = ServerName::try_from(self.dns_name());
        name.map_err(|e| Error::new(Kind::Invalid, "not a DNS name").caused_by(e))
    }

    /// Returns the DNS name of a join token for this role.
    pub(crate) fn token_name(self) -> String {
        format!("{}{TOKEN}{DOMAIN}", self.name())
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A dataset that a tenant may mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The name of the dataset.
    pub dataset: String,
    /// Whether the tenant may modify files.
    pub write: bool,
}

impl Permission {
    /// Returns the DNS name that gives a certificate this permission.
    pub(crate) fn dns_name(&self) -> String {
        format!("{}.{}{DOMAIN}", self.dataset, if self.write { WRITE } else { READ })
    }

    fn parse(dns_name: &str) -> Option<Permission> {
        let (dataset, verb) = dns_name.strip_suffix(DOMAIN)?.split_once('.')?;
        let write = match verb {
            READ => false,
            WRITE => true,
            _ => return None,
        };
        Some(Permission { dataset: dataset.into(), write })
    }
}

/// How a peer was authenticated, which determines what it may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The peer may do everything. It is on the server's Unix socket, or has the server's own key
    /// on its host. Without certificates, it is root or the server's user, or the cluster is
    /// insecure.
    Trusted,
    /// The peer is another user of a host without certificates. It may only read nameless metrics.
    LocalUser,
    /// The peer presented a valid certificate with this role.
    Certified(Role),
    /// The peer presented no certificate, and needs one.
    Unauthenticated,
    /// The peer presented a join token, which it may exchange for a certificate with this role.
    Token(Role),
    /// The peer presented a revoked certificate. It may only learn that.
    Revoked,
}

impl Standing {
    fn parse(dns_name: &str) -> Option<Standing> {
        let label = dns_name.strip_suffix(DOMAIN)?;
        match label.strip_suffix(TOKEN) {
            Some(role) => Role::from_name(role).map(Standing::Token),
            None => Role::from_name(label).map(Standing::Certified),
        }
    }

    /// Returns the role that the peer's certificate or join token names.
    pub fn role(self) -> Option<Role> {
        match self {
            Standing::Certified(role) | Standing::Token(role) => Some(role),
            _ => None,
        }
    }
}

/// The identity of the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The peer's address, or `None` if it has none, as on a Unix socket.
    pub ip: Option<IpAddr>,
    /// How the peer was authenticated.
    pub standing: Standing,
    /// The holder's name from the certificate. Empty without a certificate, or for a shared one.
    pub name: String,
    /// The datasets that a tenant may access. Empty for all other peers.
    pub datasets: Vec<Permission>,
    /// The serial number and the times of the peer's certificate.
    pub issuance: Issuance,
}

impl Peer {
    /// A peer on this host that may do everything.
    pub const LOCAL: Peer = Peer::without_certificate(None, Standing::Trusted);

    /// Returns a peer that presented no certificate.
    pub(crate) const fn without_certificate(ip: Option<IpAddr>, standing: Standing) -> Peer {
        Peer { ip, standing, name: String::new(), datasets: Vec::new(), issuance: Issuance::NONE }
    }

    /// Reads a peer's identity from the first certificate in `chain`. This does not verify the
    /// certificate, so rustls must already have done so.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if there is no certificate, if it does not name exactly
    /// one role, or if it lists datasets for a role other than tenant. An unknown name under
    /// [`DOMAIN`] is also rejected, because it could be a restriction that we would fail to
    /// enforce.
    pub(crate) fn from_certificates(ip: Option<IpAddr>, chain: Option<&[CertificateDer<'_>]>) -> Result<Peer> {
        let Some([certificate, ..]) = chain else {
            return Err(Error::new(Kind::PermissionDenied, "no certificate was presented"));
        };
        let certificate = webpki::EndEntityCert::try_from(certificate)
            .map_err(|e| Error::new(Kind::Corrupt, "the certificate is malformed").caused_by(e))?;
        let refuse = |text: String| Err(Error::new(Kind::PermissionDenied, text));
        let mut standing = None;
        let mut name = String::new();
        let mut datasets = Vec::new();
        for dns in certificate.valid_dns_names() {
            if let Some(named) = Standing::parse(dns) {
                if standing.is_some_and(|had| had != named) {
                    return refuse("the certificate names several roles".into());
                }
                standing = Some(named);
            } else if let Some(permission) = Permission::parse(dns) {
                datasets.push(permission);
            } else if dns.ends_with(DOMAIN) {
                return refuse(format!("`{dns}` in the certificate is neither a role nor a dataset"));
            } else if name.is_empty() {
                name = dns.to_string();
            }
        }
        let Some((standing, role)) = standing.and_then(|s| Some((s, s.role()?))) else {
            let text = format!("the certificate names no role: it needs a DNS name like {}", Role::Client.dns_name());
            return refuse(text);
        };
        if role != Role::Tenant && !datasets.is_empty() {
            return refuse(format!("only a tenant's certificate may name datasets, but this one has the role {role}"));
        }
        let Some(issuance) = Issuance::of(&certificate) else {
            return refuse("the certificate has no valid period".into());
        };
        Ok(Peer { ip, standing, name, datasets, issuance })
    }

    /// Returns whether the peer has one of `roles`, or is trusted without a certificate. A local
    /// user counts as having the role read-only.
    pub fn is_one_of(&self, roles: &[Role]) -> bool {
        match self.standing {
            Standing::Trusted => true,
            Standing::Certified(role) => roles.contains(&role),
            Standing::LocalUser | Standing::Unauthenticated | Standing::Token(_) | Standing::Revoked => false,
        }
    }

    /// Checks that the peer may speak for the worker `id`. A worker's certificate fits only the id
    /// that it names, unless it is shared. All other peers pass this check.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if the certificate names another worker.
    pub fn check_worker(&self, id: &str) -> Result<()> {
        let name = &self.name;
        if self.standing != Standing::Certified(Role::Worker) || name.is_empty() || name == id {
            return Ok(());
        }
        let text = format!(
            "the certificate of the worker `{name}` is not valid for `{id}`: omit --id, or issue one with `efc pki \
             issue worker {id}`"
        );
        Err(Error::new(Kind::PermissionDenied, text).with("peer", self))
    }

    /// Returns whose share pays for the peer's requests. The holders of a shared certificate differ
    /// by their addresses.
    pub fn caller(&self) -> CallerId {
        let is_named = !self.name.is_empty();
        CallerId::of((self.standing.role(), &self.name, if is_named { None } else { self.ip }))
    }

    /// Returns whether the peer is restricted to [`Peer::datasets`].
    pub fn is_tenant(&self) -> bool {
        self.standing == Standing::Certified(Role::Tenant)
    }

    /// Checks that a tenant may read `dataset`, and also modify it if `write` is set. All other
    /// peers pass this check.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] with a list of the certificate's permissions.
    pub fn check_dataset(&self, dataset: &str, write: bool) -> Result<()> {
        if !self.is_tenant() || self.datasets.iter().any(|p| p.dataset == dataset && (p.write || !write)) {
            return Ok(());
        }
        let may = |p: &Permission| format!("{} {}", if p.write { WRITE } else { READ }, p.dataset);
        let all: Vec<String> = self.datasets.iter().map(may).collect();
        let verb = if write { WRITE } else { READ };
        let text =
            format!("this certificate does not permit its holder to {verb} `{dataset}`, only to {}", all.join(", "));
        Err(Error::new(Kind::PermissionDenied, text).with("peer", self))
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.standing {
            Standing::Trusted => f.write_str("trusted process")?,
            Standing::LocalUser => f.write_str("local user")?,
            Standing::Certified(role) => write!(f, "{role}")?,
            Standing::Unauthenticated => f.write_str("unauthenticated peer")?,
            Standing::Token(role) => write!(f, "token for {role}")?,
            Standing::Revoked => f.write_str("revoked certificate")?,
        }
        if !self.name.is_empty() {
            write!(f, " {}", self.name)?;
        }
        self.ip.map_or(Ok(()), |ip| write!(f, " at {ip}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_round_trips_through_its_dns_name() {
        for role in Role::ALL {
            assert_eq!(Standing::parse(&role.dns_name()), Some(Standing::Certified(role)));
            assert_eq!(Standing::parse(&role.token_name()), Some(Standing::Token(role)));
            assert!(role.server_name().is_ok());
        }
        assert_eq!(Standing::parse("admin.example.com"), None);
        assert_eq!(Standing::parse("x.admin.efc.internal"), None);
    }

    #[test]
    fn a_tenant_has_only_the_permissions_in_its_certificate() {
        let permission = |dataset: &str, write| Permission { dataset: dataset.into(), write };
        let datasets = vec![permission("read", false), permission("models", true)];
        for p in &datasets {
            assert_eq!(Permission::parse(&p.dns_name()).as_ref(), Some(p));
        }
        for no in ["read.efc.internal", "a.efc.internal", "a.b.read.efc.internal", "a.own.efc.internal", "a.read.b"] {
            assert_eq!(Permission::parse(no), None, "{no}");
        }
        let tenant = Peer { standing: Standing::Certified(Role::Tenant), datasets, ..Peer::LOCAL };
        assert!(tenant.check_dataset("read", false).is_ok() && tenant.check_dataset("models", true).is_ok());
        assert!(tenant.check_dataset("models", false).is_ok());
        let refused = tenant.check_dataset("read", true).expect_err("the tenant has no write permission");
        assert!(refused.message().contains("only to read read, write models"), "{refused}");
        assert!(tenant.check_dataset("other", false).is_err());
        assert!(Peer::LOCAL.check_dataset("other", true).is_ok());
    }
}
