//! NFSACL, the side protocol that carries POSIX ACLs next to NFSv3. It comes from Solaris, and
//! Linux's fs/nfs_common/nfsacl.c shows how it is used.

use super::codec::{attributes, fh};
use crate::nfs::rpc::{GARBAGE_ARGS, Program, RpcClient};
use crate::nfs::status::check;
use crate::nfs::tree::unsupported;
use crate::nfs::xdr::{Encoder, Reader, garbled};
use efc_common::Result;
use efc_common::acl::{Acl, Acls, RULES_MAX, Whom};

pub(super) const NFSACL: Program = Program { number: 100_227, version: 3, name: "NFSACL" };
/// Marks the entries of a default ACL.
const IS_DEFAULT: u32 = 0x1000;
/// These select the entries and the count of each list.
const ACCESS_LIST: u32 = 1;
const DEFAULT_LIST: u32 = 4;
const EVERYTHING: u32 = 15;

#[derive(Debug, Clone, Copy)]
enum AclProcedure {
    Getacl = 1,
    Setacl = 2,
}

async fn call(rpc: &RpcClient, procedure: AclProcedure, arguments: &Encoder) -> Result<Reader> {
    let mut r = rpc.call(procedure as u32, arguments).await?;
    check(r.u32()?, 3, procedure).map(|()| r)
}

pub(super) async fn get(rpc: &RpcClient, object: &[u8]) -> Result<Acls> {
    let mut arguments = Encoder::default();
    arguments.opaque(fh(object)?.data.as_ref()).words(&[EVERYTHING]);
    let mut r = call(rpc, AclProcedure::Getacl, &arguments).await?;
    attributes(&mut r)?;
    r.u32()?;
    Ok(Acls::new(decode(&mut r)?, decode(&mut r)?))
}

pub(super) async fn set(
    rpc: &RpcClient,
    object: &[u8],
    is_dir: bool,
    access: &Acl,
    default: Option<&Acl>,
) -> Result<()> {
    let mut w = Encoder::default();
    let lists = ACCESS_LIST | if is_dir { DEFAULT_LIST } else { 0 };
    w.opaque(fh(object)?.data.as_ref()).words(&[lists]);
    for (acl, flag) in [(Some(access), 0), (default, IS_DEFAULT)] {
        let mut rules = acl.map_or(Vec::new(), |acl| acl.rules().into());
        // The protocol always has a mask.
        if let Some(acl) = acl.filter(|acl| acl.is_minimal()) {
            rules.insert(2, (Whom::Mask, acl.mode() >> 3 & 7));
        }
        w.words(&[rules.len() as u32; 2]);
        for (whom, bits) in rules {
            let (tag, id) = whom.numbers();
            w.words(&[tag | flag, if id == u32::MAX { 0 } else { id }, bits]);
        }
    }
    match call(rpc, AclProcedure::Setacl, &w).await {
        // NFS-Ganesha answers GETACL even if it keeps no ACLs, but cannot decode an empty list.
        Err(e) if e.context("accept_stat") == Some(GARBAGE_ARGS) => {
            Err(unsupported("setting this ACL on this server").caused_by(e))
        }
        reply => reply.map(drop),
    }
}

pub(in crate::nfs) fn decode(r: &mut Reader) -> Result<Option<Acl>> {
    let _total = r.u32()?;
    let count = r.u32()? as usize;
    if count > RULES_MAX {
        return Err(garbled("an ACL is too long"));
    }
    let mut rules = Vec::with_capacity(count);
    for _ in 0..count {
        let tag = r.u32()? & !IS_DEFAULT;
        let id = r.u32()?;
        let bits = r.u32()?;
        rules.push((Whom::new(tag, id).map_err(|_| garbled("an unknown entry in an ACL"))?, bits & 7));
    }
    if rules.is_empty() {
        return Ok(None);
    }
    let acl = Acl::new(rules).map_err(|_| garbled("an invalid ACL"))?;
    let is_padded = count == 4 && acl.bits(Whom::Mask) == acl.bits(Whom::OwningGroup);
    Ok(Some(if is_padded { Acl::of_mode(acl.mode()) } else { acl }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfs::xdr::words;

    #[test]
    fn the_mask_of_a_plain_mode_is_dropped() {
        let list = |mask| decode(&mut words(&[4, 4, 1, 9, 6, 4, 9, 4, 32, 0, 0, 16, 0, mask])).expect("a list");
        assert_eq!(list(4), Some(Acl::of_mode(0o640)));
        assert!(list(6).is_some_and(|acl| !acl.is_minimal() && acl.mode() == 0o660));
        assert!(decode(&mut words(&[0, u32::MAX])).is_err() && decode(&mut words(&[1, 1, 3, 0, 0])).is_err());
    }
}
