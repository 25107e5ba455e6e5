//! Finds the root file handle of an NFS export.
//!
//! The MOUNT port comes from the source's options, or else from the portmapper (RFC 1833, version
//! 2). MOUNT version 3 (RFC 1813 appendix I) then returns the handle. The backend mounts when it
//! first needs the root. Reading by handle works without mounting.

use crate::nfs::host::Endpoint;
use crate::nfs::rpc::{Program, RpcClient};
use crate::nfs::xdr::{Reader, garbled};
use bytes::Bytes;
use efc_common::error::Context;
use efc_common::{Error, Kind, Result, Retry};
use nfs3_types::mount::{MNTPATHLEN, dirpath};
use nfs3_types::portmap::{IPPROTO_TCP, mapping};
use nfs3_types::xdr_codec::{Opaque, Void};
use std::time::Duration;

const PORTMAP: Program = Program { number: 100_000, version: 2, name: "the portmapper" };
const MOUNT: Program = Program { number: 100_005, version: 3, name: "the MOUNT service" };
const PMAPPROC_GETPORT: u32 = 3;
const MOUNTPROC3_MNT: u32 = 1;
const MOUNTPROC3_EXPORT: u32 = 5;
const PORTMAP_PORT: u16 = 111;
/// The maximum length of a file handle (RFC 1813 section 2.4).
pub(super) const HANDLE_BYTES_MAX: usize = 64;
/// The maximum number of exports to list in an error message.
const EXPORTS_SHOWN: usize = 8;

/// The export that contains the source's path.
pub(in crate::nfs) struct Export {
    /// Handle of the exported directory.
    pub(in crate::nfs) handle: Bytes,
    /// The rest of the path, which the caller must look up. It is empty unless only an ancestor
    /// directory is exported.
    pub(in crate::nfs) subpath: String,
}

/// Mounts `path` on `server`, falling back to the nearest exported ancestor.
///
/// # Errors
/// Fails if the server is unreachable or refuses the path. A refusal names the host, the path and
/// the available exports.
pub(in crate::nfs) async fn mount(
    server: &Endpoint,
    port: Option<u16>,
    path: &str,
    timeout: Duration,
) -> Result<Export> {
    let port = match port {
        Some(port) => port,
        None => query_portmapper(server, timeout).await?,
    };
    let service = RpcClient::new(MOUNT, &server.with_port(port), 1, timeout);
    let status = match mnt(&service, path).await? {
        Ok(handle) => return Ok(Export { handle, subpath: String::new() }),
        Err(status) => status,
    };
    // The server may refuse to list its exports. The error message then omits them.
    let exports = exports(&service).await.unwrap_or_default();
    for e in &exports {
        let below = path.strip_prefix(e.trim_end_matches('/')).and_then(|rest| rest.strip_prefix('/'));
        if let Some(below) = below.filter(|b| !b.is_empty())
            && let Ok(handle) = mnt(&service, e).await?
        {
            return Ok(Export { handle, subpath: below.into() });
        }
    }
    Err(refusal(status, server.host(), path, &exports))
}

async fn query_portmapper(server: &Endpoint, timeout: Duration) -> Result<u16> {
    let host = server.host();
    let portmapper = RpcClient::new(PORTMAP, &server.with_port(PORTMAP_PORT), 1, timeout);
    let what = mapping { prog: MOUNT.number, vers: MOUNT.version, prot: IPPROTO_TCP, port: 0 };
    let reply = portmapper.call(PMAPPROC_GETPORT, &what).await;
    let port =
        reply.context("cannot find the port of the MOUNT service; set `-o mount_port=PORT` or `-o vers=4`")?.u32()?;
    match u16::try_from(port) {
        Ok(0) => Err(Error::new(
            Kind::Unavailable,
            format!("{host} does not offer MOUNT version 3 over TCP; set `-o mount_port=PORT` or `-o vers=4`"),
        )),
        Ok(port) => Ok(port),
        Err(_) => Err(garbled(&format!("port {port}"))),
    }
}

/// Sends MNT. The inner result is the handle, or the MOUNT status if the server refused.
async fn mnt(service: &RpcClient, path: &str) -> Result<std::result::Result<Bytes, u32>> {
    let argument = dirpath(Opaque::borrowed(path.as_bytes()));
    let mut r = service.call(MOUNTPROC3_MNT, &argument).await?;
    match r.u32()? {
        0 => {
            let handle = r.opaque(HANDLE_BYTES_MAX)?;
            // Check the export's security flavors. We use AUTH_SYS (1). An empty list, or one with
            // AUTH_NONE (0), implies no restriction.
            let flavors = (0..r.u32()?.min(64)).map(|_| r.u32()).collect::<Result<Vec<u32>>>()?;
            if !flavors.is_empty() && !flavors.contains(&1) && !flavors.contains(&0) {
                return Err(Error::new(
                    Kind::PermissionDenied,
                    format!(
                        "the export {path} demands Kerberos or the like (flavors {flavors:?}); allow sec=sys for it"
                    ),
                ));
            }
            Ok(Ok(Bytes::copy_from_slice(&handle)))
        }
        status => Ok(Err(status)),
    }
}

/// Lists the exported directories.
async fn exports(service: &RpcClient) -> Result<Vec<String>> {
    let mut r = service.call(MOUNTPROC3_EXPORT, &Void).await?;
    decode_exports(&mut r)
}

pub(in crate::nfs) fn decode_exports(r: &mut Reader) -> Result<Vec<String>> {
    let mut found = Vec::new();
    while r.bool()? {
        found.push(String::from_utf8_lossy(&r.opaque(MNTPATHLEN)?).into_owned());
        while r.bool()? {
            r.opaque(255)?;
        }
    }
    // Sort the longest path first, so that the nearest ancestor is tried first.
    found.sort_by_key(|e| std::cmp::Reverse(e.len()));
    Ok(found)
}

fn refusal(status: u32, host: &str, path: &str, exports: &[String]) -> Error {
    let (kind, what) = match status {
        1 | 13 => (Kind::PermissionDenied, "denies access; add this machine's address to the export's clients"),
        2 => (Kind::NotFound, "has no such export"),
        20 => (Kind::NotADirectory, "reports that the path is not a directory"),
        63 => (Kind::NameTooLong, "reports that the path is too long"),
        10004 => (Kind::Unsupported, "does not support MOUNT"),
        10006 => (Kind::Unavailable, "has a temporary fault"),
        _ => (Kind::Io, "returned an error"),
    };
    let mut text = format!("cannot mount {path}: {host} {what}");
    if !exports.is_empty() {
        let shown: Vec<&str> = exports.iter().take(EXPORTS_SHOWN).map(String::as_str).collect();
        text +=
            &format!("; it exports {}{}", shown.join(", "), if exports.len() > EXPORTS_SHOWN { ", ..." } else { "" });
    }
    let retry = if kind == Kind::Unavailable { Retry::Later } else { Retry::Never };
    Error::new(kind, text).with_retry(retry).with("mountstat", status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_path_and_the_exports() {
        let e = refusal(13, "nas", "/x", &["/data".into()]);
        assert_eq!((e.kind(), e.retry()), (Kind::PermissionDenied, Retry::Never));
        assert!(e.message().contains("/x") && e.message().contains("exports /data"), "{e}");
    }

    #[test]
    fn a_truncated_export_list_is_corrupt() {
        let endless = Bytes::from_static(&[0, 0, 0, 1, 0, 0, 0, 1, b'/', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert!(decode_exports(&mut Reader(endless)).is_err_and(|e| e.is(Kind::Corrupt)));
    }
}
