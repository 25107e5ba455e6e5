//! Reserves space, punches holes and finds them, with version 4.2 (RFC 7862).

use super::compound::{Compound, Op, Results};
use super::{ANONYMOUS_STATEID, Nfs4};
use crate::nfs::protocol::{Stat, Verifier};
use crate::nfs::tree::unsupported;
use crate::nfs::xdr::garbled;
use crate::tree::Allocate;
use efc_common::{Error, Kind, Result};
use std::ops::Range;

/// OPEN4_SHARE_ACCESS_READ and OPEN4_SHARE_ACCESS_WANT_NO_DELEG.
const READ_WITHOUT_DELEGATION: u32 = 0x401;
const NXIO: u32 = 6;

impl Nfs4 {
    pub(in crate::nfs) async fn has_holes(&self) -> Result<bool> {
        Ok(self.0.session().await?.minor_version >= 2)
    }

    /// Reserves or frees `range` durably, and returns the file's new attributes.
    pub(in crate::nfs) async fn allocate(&self, file: &[u8], range: Range<u64>, how: Allocate) -> Result<Option<Stat>> {
        let op = match how {
            _ if range.is_empty() => return Err(Error::new(Kind::Invalid, "the range to allocate is empty")),
            Allocate::Reserve { keep_size: false } => Op::Allocate,
            Allocate::PunchHole => Op::Deallocate,
            _ => return Err(unsupported("this mode of fallocate")),
        };
        let mut c = Compound::on(file)?;
        c.add(op).words(&ANONYMOUS_STATEID).u64(range.start).u64(range.end - range.start);
        // NFS-Ganesha does not sync the change by itself, and a later `fsync` sends nothing.
        c.add(Op::Commit).u64(0).words(&[0]);
        let mut results = self.call_and_stat(c).await?;
        results.of(op)?;
        results.of(Op::Commit)?.skip(size_of::<Verifier>())?;
        Ok(self.stat(&mut results).await)
    }

    /// Finds the next hole, or the next data, from `offset` on.
    ///
    /// The file must be open, because NFS-Ganesha answers 0 to any SEEK with the anonymous stateid.
    /// That takes a call of its own, because Linux's server lets no SEEK use the current stateid.
    pub(in crate::nfs) async fn seek(&self, file: &[u8], offset: u64, hole: bool) -> Result<Option<u64>> {
        // With a common owner, one search would close the file of another.
        let mut open = Compound::on(file)?;
        let owner = rand::random::<u64>().to_be_bytes();
        // The last words are OPEN4_NOCREATE and CLAIM_FH.
        open.add(Op::Open).words(&[0, READ_WITHOUT_DELEGATION, 0]).u64(0).opaque(&owner).words(&[0, 4]);
        let stateid: [u8; 16] = self.0.call(&open).await?.of(Op::Open)?.array()?;
        let mut search = Compound::on(file)?;
        let mut close = Compound::on(file)?;
        search.add(Op::Seek).raw(&stateid).u64(offset).words(&[u32::from(hole)]);
        for c in [&mut search, &mut close] {
            c.add(Op::Close).words(&[0]).raw(&stateid);
        }
        let reply = self.0.call(&search).await;
        if !matches!(reply, Ok(Results { status: 0, .. })) {
            // If this fails too, the file stays open until the session ends. It locks nobody out.
            _ = self.0.call(&close).await;
        }
        position(reply?, offset, hole)
    }
}

/// Decodes the result of a SEEK.
pub(super) fn position(mut results: Results, offset: u64, hole: bool) -> Result<Option<u64>> {
    if results.status == NXIO {
        return Ok(None);
    }
    let r = results.of(Op::Seek)?;
    match (r.bool()?, r.u64()?) {
        // The end of the file counts as a hole, but not as data.
        (true, _) if !hole => Ok(None),
        (_, at) if at < offset => Err(garbled("SEEK went backwards")),
        (_, at) => Ok(Some(at)),
    }
}
