//! Maps owners and groups of the form `name@domain` to ids and back (RFC 8881 section 5.9).
//!
//! Only a name in our own domain means a user of this host. The C library looks it up, so LDAP and
//! the like work too. That can block, so a reply with names is decoded twice: once to collect them,
//! and again with their ids.
//!
//! NFS-Ganesha silently gives a file to nobody if it does not know a name. We therefore send a
//! number, unless the server has used the name itself or has refused the number.

use crate::nfs::xdr::Reader;
use efc_common::{Error, Kind, Result};
use moka::sync::Cache;
use nix::unistd::{Gid, Group, Uid, User};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Once;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Servers use this user's name for all whom they cannot name, so it must own nothing.
const NOBODY: u32 = 65534;
const NAME_BYTES_MAX: usize = 512;
const NAMES_MAX: u64 = 16_384;
/// How long the result of a lookup is kept, also that of a failed one.
const TTL: Duration = Duration::from_secs(60);
/// Limits the threads that a hung directory service can occupy.
static LOOKUPS: Semaphore = Semaphore::const_new(8);

/// A part of the host's user database.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Table {
    Users,
    Groups,
}

impl Table {
    fn id(self, name: &str) -> Option<u32> {
        Some(match self {
            Table::Users => User::from_name(name).ok()??.uid.as_raw(),
            Table::Groups => Group::from_name(name).ok()??.gid.as_raw(),
        })
    }

    fn name(self, id: u32) -> Option<String> {
        Some(match self {
            Table::Users => User::from_uid(Uid::from_raw(id)).ok()??.name,
            Table::Groups => Group::from_gid(Gid::from_raw(id)).ok()??.name,
        })
    }
}

type Name = (Table, String);

/// The names in one reply, with their ids once those are known.
#[derive(Default)]
pub(super) struct Ids(RefCell<HashMap<Name, Option<u32>>>);

impl Ids {
    pub(super) fn of(&self, table: Table, text: &[u8]) -> Option<u32> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= NAME_BYTES_MAX)?;
        text.parse().ok().or_else(|| *self.0.borrow_mut().entry((table, text.to_string())).or_default())
    }
}

/// The names to use in one call.
#[derive(Default)]
pub(super) struct Names(HashMap<(Table, u32), String>);

impl Names {
    pub(super) fn of(&self, table: Table, id: u32) -> String {
        self.0.get(&(table, id)).cloned().unwrap_or_else(|| id.to_string())
    }
}

/// The owners and groups of one server.
pub(super) struct Owners {
    domain: String,
    ids: Cache<Name, Option<u32>>,
    /// The names that the server has used. They outlive `ids`, so that an ACL is written back with
    /// the names that it was read with.
    seen: Cache<(Table, u32), String>,
    warning: Once,
}

impl Owners {
    /// `domain` replaces the host's own.
    pub(super) fn new(domain: Option<&str>) -> Owners {
        let read = |path: &str| fs_err::read_to_string(path).unwrap_or_default();
        let own = || domain_of(&read("/etc/idmapd.conf"), &read("/proc/sys/kernel/hostname"));
        Owners {
            domain: domain.map_or_else(own, str::to_string),
            ids: Cache::builder().max_capacity(NAMES_MAX).time_to_live(TTL).build(),
            seen: Cache::builder().max_capacity(NAMES_MAX).time_to_live(TTL * 2).build(),
            warning: Once::new(),
        }
    }

    /// Runs `decode` with the ids of all names that it asks for.
    pub(super) async fn decode<T>(&self, r: &mut Reader, decode: impl Fn(&mut Reader, &Ids) -> Result<T>) -> Result<T> {
        let mut start = r.clone();
        let asked = Ids::default();
        let decoded = decode(r, &asked)?;
        let mut ids = asked.0.into_inner();
        if ids.is_empty() {
            return Ok(decoded);
        }
        for (name, id) in &mut ids {
            *id = self.id(name).await?;
        }
        decode(&mut start, &Ids(RefCell::new(ids)))
    }

    async fn id(&self, name: &Name) -> Result<Option<u32>> {
        // Special names such as `NETWORK@` have no domain.
        let Some((local, theirs)) = name.1.rsplit_once('@').filter(|parts| !parts.1.is_empty()) else {
            return Ok(None);
        };
        if !theirs.eq_ignore_ascii_case(&self.domain) {
            // Root's files keep their owner anyway.
            if local != "root" {
                self.warning.call_once(|| {
                    let ours = self.domain.as_str();
                    tracing::warn!(theirs, ours, "owners of another NFSv4 domain are not mapped; see -o nfs_domain");
                });
            }
            return Ok(None);
        }
        if let Some(known) = self.ids.get(name) {
            return Ok(known);
        }
        let ids = self.ids.clone();
        let seen = self.seen.clone();
        let name = name.clone();
        let local = local.to_string();
        // The thread fills the caches, so that a retry profits from a lookup that took too long.
        look_up(move || {
            ids.get_with(name.clone(), || {
                let id = name.0.id(&local).filter(|id| *id != NOBODY)?;
                seen.insert((name.0, id), name.1.clone());
                Some(id)
            })
        })
        .await
    }

    /// Returns the names that the server has used for `ids`. If it `refuses_numbers`, the host
    /// names the others.
    pub(super) async fn names(&self, ids: &[(Table, u32)], refuses_numbers: bool) -> Result<Names> {
        let mut names = Names::default();
        for &(table, id) in ids {
            let mut name = self.seen.get(&(table, id));
            if name.is_none() && refuses_numbers {
                name = look_up(move || table.name(id)).await?.map(|local| format!("{local}@{}", self.domain));
            }
            names.0.extend(name.map(|name| ((table, id), name)));
        }
        Ok(names)
    }
}

async fn look_up<T: Send + 'static>(lookup: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let permit = LOOKUPS.acquire().await;
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        lookup()
    });
    thread.await.map_err(|e| Error::new(Kind::Io, "cannot read the host's user database").caused_by(e))
}

/// Returns the domain of a host with this idmapd.conf(5) and this name.
fn domain_of(config: &str, host: &str) -> String {
    let mut settings = config.lines().filter_map(|line| line.split('#').next()?.split_once('='));
    let set = settings.find(|(key, _)| key.trim().eq_ignore_ascii_case("domain"));
    set.or(host.split_once('.')).map_or("localdomain", |(_, domain)| domain.trim().trim_matches('"')).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfs::v4::acl;
    use crate::nfs::xdr::{Encoder, words};
    use efc_common::acl::{Acl, Whom};

    #[test]
    fn the_domain_comes_from_the_configuration_or_the_host_name() {
        assert_eq!(domain_of("[General]\nDomain = a.b # ours\n", "host.c.d\n"), "a.b");
        assert_eq!(["host.c.d\n", "host\n"].map(|host| domain_of("# Domain = a.b", host)), ["c.d", "localdomain"]);
    }

    #[tokio::test]
    async fn an_unknown_or_foreign_name_owns_nothing() {
        let names = ["1000", "root@A.b", "root@c.d", "root@a.b@c.d", "root", "rooter@a.b", "nobody@a.b", ""];
        let owners = Owners::new(Some("a.b"));
        let mut reply = words(&[]);
        let ids = owners.decode(&mut reply, |_, ids| Ok(names.map(|name| ids.of(Table::Users, name.as_bytes()))));
        assert_eq!(ids.await.expect("ids"), [Some(1000), Some(0), None, None, None, None, None, None]);
    }

    #[tokio::test]
    async fn the_names_in_an_acl_hold_only_in_their_domain() {
        let all = [Whom::Owner, Whom::User(0), Whom::OwningGroup, Whom::Group(0), Whom::Mask, Whom::Others];
        let list = Acl::new(all.map(|whom| (whom, 4)).to_vec()).expect("a list");
        let mut w = Encoder::default();
        let names = Owners::new(Some("a.b")).names(&acl::ids_in(&list, None), true).await.expect("names");
        acl::encode(&mut w, &list, None, &names);
        for (domain, want) in [("a.b", Some(list)), ("c.d", None)] {
            let mut reply = Reader(w.0.clone().into());
            let (acls, is_whole) = Owners::new(Some(domain)).decode(&mut reply, acl::decode).await.expect("a list");
            assert_eq!((is_whole, acls.access), (want.is_some(), want));
        }
    }
}
