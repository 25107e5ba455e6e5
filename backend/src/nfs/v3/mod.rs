//! NFS version 3 (RFC 1813), on the codecs of `nfs3_types`.

pub(super) mod acl;
pub(super) mod codec;
pub(super) mod mount;

use super::host::Endpoint;
use super::protocol::{
    CreateReply, DirCursor, IoSizes, LookupReply, PAGE_BYTES, Protocol, ReadReply, ReaddirReply, Stat, Verifier,
    WriteReply, link_target, major_and_minor, stable_how,
};
use super::rpc::{CALLS_MAX, Program, RpcClient};
use super::status::check;
use super::turns::{Subject, Turns};
use super::xdr::{Encoder, Reader};
use crate::FsStats;
use crate::tree::{Change, NewKind};
use async_trait::async_trait;
use bytes::Bytes;
use codec::{
    after_change, attributes, decode_create, decode_list, decode_names, decode_read, fh, handle, name_in, sattr, stat,
};
use efc_common::acl::{Acl, Acls};
use efc_common::{Kind, Result};
use nfs3_types::nfs3::{
    ACCESS3args, COMMIT3args, CREATE3args, FSINFO3resok, FSSTAT3resok, LINK3args, MKDIR3args, MKNOD3args, READ3args,
    READDIR3args, READDIRPLUS3args, RENAME3args, SETATTR3args, SYMLINK3args, cookieverf3, createhow3, devicedata3,
    mknoddata3, nfspath3, sattrguard3, specdata3, symlinkdata3,
};
use nfs3_types::xdr_codec::{Opaque, Pack, Void};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const NFS: Program = Program { number: 100_003, version: 3, name: "NFSv3" };

#[derive(Debug, Clone, Copy)]
enum Procedure {
    Null = 0,
    Getattr = 1,
    Setattr = 2,
    Lookup = 3,
    Access = 4,
    Readlink = 5,
    Read = 6,
    Write = 7,
    Create = 8,
    Mkdir = 9,
    Symlink = 10,
    Mknod = 11,
    Remove = 12,
    Rmdir = 13,
    Rename = 14,
    Link = 15,
    Readdir = 16,
    Readdirplus = 17,
    Fsstat = 18,
    Fsinfo = 19,
    Commit = 21,
}

/// A client of one server.
pub(super) struct Nfs3 {
    nfs: RpcClient,
    acl: RpcClient,
    /// Only reads and writes take turns, because one file has few other calls in flight.
    turns: Turns,
    lacks_readdirplus: AtomicBool,
}

impl Nfs3 {
    pub(super) fn new(address: &Endpoint, connections: usize, timeout: Duration) -> Nfs3 {
        Nfs3 {
            nfs: RpcClient::new(NFS, address, connections, timeout),
            acl: RpcClient::new(acl::NFSACL, address, 1, timeout),
            turns: Turns::new(connections * CALLS_MAX, timeout),
            lacks_readdirplus: AtomicBool::new(false),
        }
    }

    /// Returns whether the server speaks this version.
    pub(super) async fn is_offered(&self) -> Result<bool> {
        match self.nfs.call(Procedure::Null as u32, &Void).await {
            Err(e) if e.is(Kind::Unsupported) => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    /// Makes a call, and returns the results that follow a good status.
    async fn call(&self, procedure: Procedure, arguments: impl Pack) -> Result<Reader> {
        let mut r = self.nfs.call(procedure as u32, &arguments).await?;
        check(r.u32()?, 3, procedure).map(|()| r)
    }
}

#[async_trait]
impl Protocol for Nfs3 {
    async fn getattr(&self, object: &[u8]) -> Result<Stat> {
        self.call(Procedure::Getattr, fh(object)?).await?.fixed().map(stat)
    }

    async fn lookup(&self, dir: &[u8], name: &[u8]) -> Result<LookupReply> {
        let mut r = self.call(Procedure::Lookup, name_in((dir, name))?).await?;
        Ok(LookupReply { handle: handle(&mut r)?, attributes: attributes(&mut r)? })
    }

    async fn readlink(&self, link: &[u8]) -> Result<Bytes> {
        let mut r = self.call(Procedure::Readlink, fh(link)?).await?;
        attributes(&mut r)?;
        link_target(&mut r)
    }

    async fn read(&self, file: &[u8], offset: u64, count: u32) -> Result<ReadReply> {
        let _turn = self.turns.take(vec![Subject::file(file)]).await?;
        decode_read(self.call(Procedure::Read, READ3args { file: fh(file)?, offset, count }).await?, count)
    }

    async fn list(&self, dir: &[u8], cursor: DirCursor) -> Result<ReaddirReply> {
        let cookieverf = cookieverf3(cursor.verifier);
        let (dircount, maxcount) = PAGE_BYTES;
        let cookie = cursor.cookie;
        if !self.lacks_readdirplus.load(Relaxed) {
            let arguments = READDIRPLUS3args { dir: fh(dir)?, cookie, cookieverf, dircount, maxcount };
            match self.call(Procedure::Readdirplus, arguments).await {
                Err(e) if e.is(Kind::Unsupported) => self.lacks_readdirplus.store(true, Relaxed),
                reply => return decode_list(reply?, cursor),
            }
        }
        let arguments = READDIR3args { dir: fh(dir)?, cookie, cookieverf, count: dircount };
        decode_names(self.call(Procedure::Readdir, arguments).await?, cursor)
    }

    async fn statfs(&self, object: &[u8]) -> Result<FsStats> {
        let s: FSSTAT3resok = self.call(Procedure::Fsstat, fh(object)?).await?.fixed()?;
        Ok(FsStats {
            total_bytes: s.tbytes,
            free_bytes: s.fbytes,
            available_bytes: s.abytes,
            total_files: s.tfiles,
            free_files: s.ffiles,
        })
    }

    async fn io_sizes(&self, object: &[u8]) -> Result<IoSizes> {
        let info: FSINFO3resok = self.call(Procedure::Fsinfo, fh(object)?).await?.fixed()?;
        Ok(IoSizes { read: info.rtmax, write: info.wtmax })
    }

    async fn access(&self, object: &[u8], wanted: u32) -> Result<u32> {
        let mut r = self.call(Procedure::Access, ACCESS3args { object: fh(object)?, access: wanted }).await?;
        attributes(&mut r)?;
        r.u32()
    }

    async fn acls(&self, object: &[u8]) -> Result<Acls> {
        acl::get(&self.acl, object).await
    }

    async fn set_acls(&self, object: &[u8], is_dir: bool, access: &Acl, default: Option<&Acl>) -> Result<()> {
        acl::set(&self.acl, object, is_dir, access, default).await
    }

    async fn create(&self, at: (&[u8], &[u8]), kind: &NewKind, with: &Change) -> Result<CreateReply> {
        let where_ = name_in(at)?;
        let attributes = sattr(with);
        let device = |dev_attributes, number: &u32| {
            let [specdata1, specdata2] = major_and_minor(*number);
            devicedata3 { dev_attributes, spec: specdata3 { specdata1, specdata2 } }
        };
        let mknod = |where_, what| self.call(Procedure::Mknod, MKNOD3args { where_, what });
        decode_create(match kind {
            NewKind::File => {
                self.call(Procedure::Create, CREATE3args { where_, how: createhow3::GUARDED(attributes) }).await
            }
            NewKind::Directory => self.call(Procedure::Mkdir, MKDIR3args { where_, attributes }).await,
            NewKind::Symlink(target) => {
                let symlink_data = nfspath3(Opaque::borrowed(target));
                let symlink = symlinkdata3 { symlink_attributes: attributes, symlink_data };
                self.call(Procedure::Symlink, SYMLINK3args { where_, symlink }).await
            }
            NewKind::Fifo => mknod(where_, mknoddata3::NF3FIFO(attributes)).await,
            NewKind::Socket => mknod(where_, mknoddata3::NF3SOCK(attributes)).await,
            NewKind::CharDevice(n) => mknod(where_, mknoddata3::NF3CHR(device(attributes, n))).await,
            NewKind::BlockDevice(n) => mknod(where_, mknoddata3::NF3BLK(device(attributes, n))).await,
        }?)
    }

    async fn remove(&self, dir: &[u8], name: &[u8], directory: bool) -> Result<Option<Stat>> {
        let procedure = if directory { Procedure::Rmdir } else { Procedure::Remove };
        after_change(&mut self.call(procedure, name_in((dir, name))?).await?)
    }

    async fn rename(&self, from: (&[u8], &[u8]), to: (&[u8], &[u8])) -> Result<Option<Stat>> {
        let mut r = self.call(Procedure::Rename, RENAME3args { from: name_in(from)?, to: name_in(to)? }).await?;
        after_change(&mut r).and_then(|_| after_change(&mut r))
    }

    async fn link(&self, file: &[u8], dir: &[u8], name: &[u8]) -> Result<Option<Stat>> {
        attributes(&mut self.call(Procedure::Link, LINK3args { file: fh(file)?, link: name_in((dir, name))? }).await?)
    }

    async fn setattr(&self, object: &[u8], change: &Change) -> Result<Option<Stat>> {
        let arguments = SETATTR3args { object: fh(object)?, new_attributes: sattr(change), guard: sattrguard3::None };
        after_change(&mut self.call(Procedure::Setattr, arguments).await?)
    }

    async fn write(&self, file: &[u8], offset: u64, data: Bytes, stable: bool) -> Result<WriteReply> {
        let _turn = self.turns.take(vec![Subject::file(file)]).await?;
        let mut head = Encoder::default();
        let len = data.len();
        // The length appears twice, as the count and as the data's length prefix.
        head.opaque(fh(file)?.data.as_ref()).u64(offset).words(&[len as u32, stable_how(stable), len as u32]);
        let mut r = self.nfs.call_with(Procedure::Write as u32, &head, data, &[], self.nfs.timeout()).await?;
        check(r.u32()?, 3, Procedure::Write)?;
        let attributes = after_change(&mut r)?;
        Ok(WriteReply { attributes, ..WriteReply::decode(&mut r, len, stable)? })
    }

    async fn commit(&self, file: &[u8]) -> Result<(Option<Stat>, Verifier)> {
        let mut r = self.call(Procedure::Commit, COMMIT3args { file: fh(file)?, offset: 0, count: 0 }).await?;
        Ok((after_change(&mut r)?, r.array()?))
    }
}
