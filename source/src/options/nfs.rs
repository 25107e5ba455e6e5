//! Translates the options of the kernel's NFS client (nfs(5)), so that its fstab lines work.

use efc_common::{Error, Kind, Result};

type Item = (String, Option<String>);

/// Options that tune the kernel's client, or that ask for what EFC does anyway.
const HARMLESS: &str = "ac bg fg retry intr nointr rsize wsize bsize namlen tcp mountproto mountvers addr \
    clientaddr mountaddr resvport noresvport rdirplus nordirplus sharecache nosharecache fsc nofsc sloppy \
    softreval nosoftreval nomigration";

/// A list of options after its translation.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Translation {
    /// EFC's own options.
    pub(super) options: Vec<Item>,
    /// The name of one of the kernel's options, if there were any.
    pub(super) example: Option<String>,
    pub(super) allows_local_locks: bool,
    pub(super) skips_cto: bool,
}

/// Replaces the kernel's options with EFC's, and leaves all others as they are.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the name of an option that EFC cannot honour.
pub(super) fn translate(given: Vec<Item>) -> Result<Translation> {
    let has = |names: &[&str]| given.iter().any(|(name, _)| names.contains(&name.as_str()));
    let is_consistency_chosen = has(&["consistency"]) || has(&["master"]) && has(&["rw", "writable"]);
    let mut done = Translation::default();
    let mut is_soft = false;
    let mut tenths = 600;
    let mut repeats = 2;
    let mut minor = None;
    for (name, value) in given {
        let text = value.as_deref().unwrap_or_default();
        let refused = |why: &str| Error::new(Kind::Invalid, format!("option `{name}`: {why}"));
        let number = || text.parse::<u16>().map(u64::from).map_err(|_| refused("needs a number below 65536"));
        let mut set =
            |names: &[&str], to: &str| done.options.extend(names.iter().map(|&n| (n.into(), Some(to.into()))));
        match (name.as_str(), text) {
            ("hard" | "soft" | "softerr", "") => is_soft = name != "hard",
            ("timeo", _) => tenths = number()?,
            ("retrans", _) => repeats = number()?,
            ("minorversion", _) => minor = Some(number()?),
            ("nfsvers", _) => set(&["vers"], text),
            ("port" | "mountport", "0") | ("proto", "tcp" | "tcp6") | ("lookupcache", "all") | ("xprtsec", "none") => {}
            ("port", _) => set(&["nfs_port"], text),
            ("mountport", _) => set(&["mount_port"], text),
            ("nconnect", _) => set(&["connections"], text),
            ("acdirmin", _) => set(&["acregmin"], text),
            ("acdirmax", _) => set(&["acregmax"], text),
            ("actimeo", _) => set(&["acregmin", "acregmax"], text),
            ("noac", "") => set(&["acregmin", "acregmax"], "0"),
            ("cto" | "lookupcache", _) if is_consistency_chosen => {
                return Err(refused("remove it, or write consistency=cto, which gives up the cluster's leases"));
            }
            ("cto", "") | ("lookupcache", "none" | "pos" | "positive") => set(&["consistency"], "cto"),
            ("sec", _) if text.split(':').any(|flavor| flavor == "sys") => {}
            ("sec", _) => return Err(refused("EFC does not speak Kerberos; use sec=sys")),
            ("udp" | "rdma" | "proto" | "xprtsec", _) => return Err(refused("EFC speaks NFS only over plain TCP")),
            ("lock", "") | ("local_lock", "none") => done.allows_local_locks = false,
            ("nolock", "") | ("local_lock", "all" | "flock" | "posix") => done.allows_local_locks = true,
            ("local_lock", _) => return Err(refused("must be all, flock, posix or none")),
            ("nocto", "") => done.skips_cto = true,
            ("migration" | "mounthost", _) => return Err(refused("EFC does not support it; remove it")),
            _ if HARMLESS.split(' ').any(|harmless| harmless == name) => {}
            _ => {
                done.options.push((name, value));
                continue;
            }
        }
        done.example = Some(name);
    }
    done.options.extend(minor.map(|minor| ("vers".into(), Some(format!("4.{minor}")))));
    if is_soft {
        // It comes first, so that an explicit `retry_timeout` wins.
        done.options.insert(0, ("retry_timeout".into(), Some(format!("{}ms", 100 * tenths * (repeats + 1)))));
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::split;

    #[test]
    fn the_kernels_options_become_ours() {
        for (theirs, ours) in [
            ("nfsvers=4.1,rsize=1048576,wsize=1048576,hard,timeo=600,retrans=2,noresvport", "vers=4.1"),
            ("vers=4,minorversion=1,sec=sys,nconnect=4", "vers=4,connections=4,vers=4.1"),
            ("ro,timeo=50,soft,retrans=1,nolock,proto=tcp,port=0", "retry_timeout=10000ms,ro"),
            ("soft,hard,actimeo=9,lookupcache=pos", "acregmin=9,acregmax=9,consistency=cto"),
        ] {
            assert_eq!(translate(split(&[theirs.into()])).expect(theirs).options, split(&[ours.into()]));
        }
    }

    #[test]
    fn what_cannot_be_honoured_is_refused_by_name() {
        for theirs in ["sec=krb5p", "proto=rdma", "udp", "xprtsec=tls", "local_lock=x", "timeo=x", "cto,rw,master=m:1"]
        {
            let given = split(&[theirs.into()]);
            let name = format!("`{}`", given[0].0);
            assert!(translate(given).is_err_and(|e| e.message().contains(&name)), "{theirs}");
        }
    }
}
