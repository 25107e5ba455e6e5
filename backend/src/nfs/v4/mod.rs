//! NFS versions 4.1 and 4.2 (RFC 8881), with extended attributes (RFC 8276).
//!
//! The client keeps no file open at the server. It reads and writes with the anonymous stateid, and
//! closes a new file in the call that creates it. A worker or a successor therefore needs only a
//! handle. Only `locks` has anything to reclaim after a restart of the server.

mod acl;
mod attributes;
mod compound;
mod holes;
mod locks;
mod owners;
mod session;

pub(super) use compound::LOCATOR_PREFIX;

use super::host::Endpoint;
use super::protocol::{
    CreateReply, DirCursor, IoSizes, LookupReply, PAGE_BYTES, Protocol, ReadReply, ReaddirEntry, ReaddirReply, Stat,
    Verifier, WriteReply, link_target, major_and_minor, stable_how,
};
use super::turns::Subject;
use super::xdr::{Encoder, Reader, garbled};
use crate::FsStats;
use crate::tree::{Change, NewKind};
use async_trait::async_trait;
use attributes::{STAT, Values, read_bitmap, type_of, write_bitmap, write_change};
use bytes::Bytes;
use compound::{Compound, Op, Results, locator};
use efc_common::acl::{Acl, Acls};
use efc_common::node::FileKind;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use owners::{Ids, Names, Owners, Table};
use session::Channel;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const ANONYMOUS_STATEID: [u32; 4] = [0; 4];
/// Stands for the stateid that an earlier operation of the same call has returned.
const CURRENT_STATEID: [u32; 4] = [1, 0, 0, 0];
/// OPEN4_SHARE_ACCESS_BOTH and OPEN4_SHARE_ACCESS_WANT_NO_DELEG.
const ACCESS_WITHOUT_DELEGATION: u32 = 0x403;
const CHANGE_INFO_BYTES: usize = 20;
const BADOWNER: u32 = 10039;
/// The statuses of a failed NVERIFY and VERIFY.
const SAME: u32 = 10009;
const NOT_SAME: u32 = 10027;
/// ISDIR, BADTYPE, SYMLINK and WRONG_TYPE, which a guarded OPEN can return instead of EXIST.
const NOT_A_FILE: [u32; 4] = [21, 10007, 10029, 10083];
/// NFS carries only this namespace of extended attributes, and leaves the prefix out.
const USER: &[u8] = b"user.";
/// Linux's limit for the value of an extended attribute, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 * 1024;
/// The limit for all values of one file.
const XATTRS_BYTES_MAX: usize = 4 << 20;
/// The number of extended attributes that are fetched concurrently.
const XATTR_FETCHES: usize = 8;

/// A client of one server.
pub(super) struct Nfs4(Channel, Owners);

impl Nfs4 {
    /// Creates a client that speaks the highest of the minor versions `minors` that the server has.
    pub(super) fn new(
        address: &Endpoint,
        connections: usize,
        timeout: Duration,
        minors: RangeInclusive<u32>,
        domain: Option<&str>,
    ) -> Nfs4 {
        Nfs4(Channel::new(address, connections, timeout, minors, None), Owners::new(domain))
    }

    /// See [`crate::Backend::lock_server`].
    pub(super) fn lock_client(&self, client: u128) -> Arc<locks::LockClient> {
        Arc::new(locks::LockClient::new(self.0.for_client(client)))
    }

    /// Returns the directory above all of the server's exports.
    pub(super) async fn top(&self) -> Result<Bytes> {
        let mut c = Compound::default();
        c.add(Op::Putrootfh);
        c.add(Op::Getfh);
        locator(self.0.call(&c).await?.of(Op::Getfh)?)
    }

    async fn values(&self, object: &[u8], wanted: u128) -> Result<Values> {
        let mut c = Compound::on(object)?;
        write_bitmap(c.add(Op::Getattr), wanted);
        let mut results = self.0.call(&c).await?;
        self.1.decode(results.of(Op::Getattr)?, Values::decode).await
    }

    /// Runs `c`, followed by a GETATTR for [`Self::stat`].
    async fn call_and_stat(&self, mut c: Compound) -> Result<Results> {
        write_bitmap(c.add(Op::Getattr), STAT);
        self.0.call(&c).await
    }

    /// Decodes the next GETATTR. Its failure must not pass for that of a change before it.
    async fn stat(&self, results: &mut Results) -> Option<Stat> {
        self.1.decode(results.of(Op::Getattr).ok()?, Values::decode).await.and_then(Values::stat).ok()
    }

    /// Runs a call that mentions the users and groups `ids`, in the form that the server takes.
    async fn call_naming(&self, ids: &[(Table, u32)], build: impl Fn(&Names) -> Result<Compound>) -> Result<Results> {
        let names = self.1.names(ids, false).await?;
        let c = build(&names)?;
        let results = self.0.call(&c).await?;
        if results.status != BADOWNER {
            return Ok(results);
        }
        let names = self.1.names(ids, true).await?;
        let c = build(&names)?;
        self.0.call(&c).await
    }

    /// Returns whether the file system that holds `object` has extended attributes.
    pub(super) async fn has_xattrs(&self, object: &[u8]) -> Result<bool> {
        if self.0.session().await?.minor_version < 2 {
            return Ok(false);
        }
        match self.values(object, attributes::XATTR_SUPPORT).await {
            // The server is older than that attribute.
            Err(e) if matches!(e.kind(), Kind::Invalid | Kind::Unsupported) => Ok(false),
            values => Ok(values?.has_xattrs),
        }
    }

    /// Returns the names and values of all extended attributes.
    pub(super) async fn xattrs(&self, object: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        let mut keys = Vec::new();
        let mut cookie = 0;
        let mut is_complete = false;
        let page_bytes = self.0.session().await?.data_bytes_max.min(XATTR_BYTES_MAX as u32);
        while !is_complete {
            let mut c = Compound::on(object)?;
            c.add(Op::Listxattrs).u64(cookie).words(&[page_bytes]);
            let mut results = self.0.call(&c).await?;
            let r = results.of(Op::Listxattrs)?;
            let before = keys.len();
            cookie = r.u64()?;
            for _ in 0..r.u32()? {
                keys.push([USER, &r.opaque(255)?].concat());
            }
            is_complete = r.bool()?;
            if !is_complete && keys.len() == before || keys.iter().map(Vec::len).sum::<usize>() > XATTR_BYTES_MAX {
                return Err(garbled("the list of extended attributes does not end"));
            }
        }
        let fetch = |key: Vec<u8>| async move {
            let mut c = Compound::on(object)?;
            c.add(Op::Getxattr).opaque(&key[USER.len()..]);
            match self.0.call(&c).await?.of(Op::Getxattr) {
                // It was removed after the server listed it.
                Err(e) if e.is(Kind::NoData) => Ok::<_, Error>(None),
                // A slice would keep the whole reply in memory.
                r => Ok(Some((Bytes::from(key), Bytes::copy_from_slice(&r?.opaque(XATTR_BYTES_MAX)?)))),
            }
        };
        let mut values = stream::iter(keys).map(fetch).buffered(XATTR_FETCHES);
        let mut found = vec![];
        let mut bytes = 0;
        while let Some(pair) = values.try_next().await? {
            bytes += pair.as_ref().map_or(0, |(_, value)| value.len());
            if bytes > XATTRS_BYTES_MAX {
                let text = "the extended attributes of the file are too large";
                return Err(Error::new(Kind::Exhausted, text).with("max_bytes", XATTRS_BYTES_MAX));
            }
            found.extend(pair);
        }
        Ok(found)
    }

    /// Sets an extended attribute to a value with the flags of `setxattr(2)`, or removes it.
    pub(super) async fn change_xattr(&self, object: &[u8], name: &[u8], to: Option<(&[u8], i32)>) -> Result<()> {
        let foreign = || Error::new(Kind::Unsupported, "NFS has only extended attributes that start with `user.`");
        let mut c = Compound::on(object)?;
        let key = name.strip_prefix(USER).ok_or_else(foreign)?;
        let op = if to.is_some() { Op::Setxattr } else { Op::Removexattr };
        match to {
            // The flags have the same numbers as `setxattr_option4`.
            Some((value, flags @ 0..=2)) => c.add(op).words(&[flags as u32]).opaque(key).opaque(value),
            Some(_) => return Err(Error::new(Kind::Invalid, "XATTR_CREATE and XATTR_REPLACE exclude each other")),
            None => c.add(op).opaque(key),
        };
        self.0.call(&c).await?.of(op).map(drop)
    }
}

/// Gives a call a second directory and name, for an operation such as RENAME.
fn from_to(mut c: Compound, to: (&[u8], &[u8])) -> Result<Compound> {
    c.subjects.push(Subject::name(to));
    c.add(Op::Savefh);
    c.go_to(to.0).map(|()| c)
}

/// Builds the call that creates a node, and gets its attributes and those of its directory.
fn creation(at: (&[u8], &[u8]), kind: &NewKind, with: &Change, names: &Names) -> Result<Compound> {
    let mut c = Compound::at(at.0, at.1)?;
    let is_file = *kind == NewKind::File;
    let w = c.add(if is_file { Op::Open } else { Op::Create });
    let w = match kind {
        NewKind::File => {
            // A session ignores the sequence number and the client id. Nobody is denied access.
            w.words(&[0, ACCESS_WITHOUT_DELEGATION, 0]).u64(0).opaque(b"efc");
            // OPEN4_CREATE with GUARDED4, and then CLAIM_NULL.
            write_change(w.words(&[1, 1]), with, names);
            w.words(&[0])
        }
        NewKind::Directory => w.words(&[type_of(FileKind::Directory)]),
        NewKind::Symlink(target) => w.words(&[type_of(FileKind::Symlink)]).opaque(target),
        NewKind::Fifo => w.words(&[type_of(FileKind::Fifo)]),
        NewKind::Socket => w.words(&[type_of(FileKind::Socket)]),
        NewKind::CharDevice(n) => w.words(&[type_of(FileKind::CharDevice)]).words(&major_and_minor(*n)),
        NewKind::BlockDevice(n) => w.words(&[type_of(FileKind::BlockDevice)]).words(&major_and_minor(*n)),
    };
    w.opaque(at.1);
    if is_file {
        c.add(Op::Close).words(&[0]).words(&CURRENT_STATEID);
    } else {
        write_change(w, with, names);
    }
    c.add(Op::Getfh);
    write_bitmap(c.add(Op::Getattr), STAT);
    c.go_to(at.0)?;
    write_bitmap(c.add(Op::Getattr), STAT);
    Ok(c)
}

/// Skips the result of an OPEN.
fn skip_opened(r: &mut Reader) -> Result<()> {
    r.skip(size_of_val(&CURRENT_STATEID) + CHANGE_INFO_BYTES + 4)?;
    read_bitmap(r)?;
    // The server may say why it gives no delegation. Two of its reasons come with a flag.
    match r.u32()? {
        0 => Ok(()),
        3 if matches!(r.u32()?, 1 | 2) => r.skip(4),
        3 => Ok(()),
        _ => Err(garbled("a delegation that we have declined")),
    }
}

#[async_trait]
impl Protocol for Nfs4 {
    async fn getattr(&self, object: &[u8]) -> Result<Stat> {
        self.values(object, STAT).await?.stat()
    }

    async fn lookup(&self, dir: &[u8], name: &[u8]) -> Result<LookupReply> {
        let mut c = Compound::at(dir, name)?;
        let is_parent = name == b"..";
        let op = if is_parent { Op::Lookupp } else { Op::Lookup };
        let arguments = c.add(op);
        if !is_parent {
            arguments.opaque(name);
        }
        c.add(Op::Getfh);
        let mut results = self.call_and_stat(c).await?;
        results.of(op)?;
        Ok(LookupReply { handle: locator(results.of(Op::Getfh)?)?, attributes: self.stat(&mut results).await })
    }

    async fn readlink(&self, link: &[u8]) -> Result<Bytes> {
        let mut c = Compound::on(link)?;
        c.add(Op::Readlink);
        link_target(self.0.call(&c).await?.of(Op::Readlink)?)
    }

    async fn read(&self, file: &[u8], offset: u64, count: u32) -> Result<ReadReply> {
        let mut c = Compound::on(file)?;
        c.add(Op::Read).words(&ANONYMOUS_STATEID).u64(offset).words(&[count]);
        let mut results = self.call_and_stat(c).await?;
        let r = results.of(Op::Read)?;
        let eof = r.bool()?;
        let data = r.opaque(count as usize)?;
        // Only the version matters here, so a read never waits for the user database.
        let values = results.of(Op::Getattr).and_then(|r| Values::decode(r, &Ids::default()));
        Ok(ReadReply { eof, data, attributes: values.and_then(Values::stat).ok() })
    }

    async fn list(&self, dir: &[u8], cursor: DirCursor) -> Result<ReaddirReply> {
        let mut c = Compound::on(dir)?;
        let most = self.0.session().await?.data_bytes_max;
        let w = c.add(Op::Readdir).u64(cursor.cookie).raw(&cursor.verifier);
        write_bitmap(w.words(&[PAGE_BYTES.0.min(most), PAGE_BYTES.1.min(most)]), attributes::ENTRY);
        let mut results = self.0.call(&c).await?;
        let page = self.1.decode(results.of(Op::Readdir)?, |r, ids| {
            ReaddirReply::decode(r, cursor, |r| {
                let cookie = r.u64()?;
                let name = r.opaque(usize::MAX)?;
                let mut values = Values::decode(r, ids)?;
                Ok((cookie, ReaddirEntry { name, handle: values.handle.take(), attributes: values.stat().ok() }))
            })
        });
        page.await
    }

    async fn statfs(&self, object: &[u8]) -> Result<FsStats> {
        Ok(self.values(object, attributes::USAGE).await?.usage)
    }

    async fn io_sizes(&self, object: &[u8]) -> Result<IoSizes> {
        let IoSizes { read, write } = self.values(object, attributes::IO_SIZES).await?.io_sizes;
        let most = self.0.session().await?.data_bytes_max;
        Ok(IoSizes { read: read.min(most), write: write.min(most) })
    }

    async fn access(&self, object: &[u8], wanted: u32) -> Result<u32> {
        let mut c = Compound::on(object)?;
        c.add(Op::Access).words(&[wanted]);
        let mut results = self.0.call(&c).await?;
        let r = results.of(Op::Access)?;
        r.skip(4).and_then(|()| r.u32())
    }

    async fn acls(&self, object: &[u8]) -> Result<Acls> {
        let values = self.values(object, attributes::ACLS).await?;
        match values.acls {
            Some((acls, _)) if values.has_acls => Ok(acls),
            _ => Err(Error::new(Kind::Unsupported, "the server keeps no ACLs here")),
        }
    }

    async fn set_acls(&self, object: &[u8], _is_dir: bool, access: &Acl, default: Option<&Acl>) -> Result<()> {
        if self.values(object, attributes::ACL).await?.acls.is_some_and(|(_, is_whole)| !is_whole) {
            return Err(Error::new(Kind::Unsupported, "the server's ACL has entries that a POSIX ACL would lose"));
        }
        let build = |names: &Names| -> Result<Compound> {
            let mut c = Compound::on(object)?;
            let mut value = Encoder::default();
            acl::encode(&mut value, access, default, names);
            write_bitmap(c.add(Op::Setattr).words(&ANONYMOUS_STATEID), attributes::ACL).opaque(&value.0);
            Ok(c)
        };
        self.call_naming(&acl::ids_in(access, default), build).await?.of(Op::Setattr).map(drop)
    }

    async fn create(&self, at: (&[u8], &[u8]), kind: &NewKind, with: &Change) -> Result<CreateReply> {
        let mut results = self.call_naming(&attributes::ids_in(with), |names| creation(at, kind, with, names)).await?;
        let rest = if *kind == NewKind::File {
            if NOT_A_FILE.contains(&results.status) {
                return Err(Error::new(Kind::AlreadyExists, "OPEN: the name exists, and is not a regular file"));
            }
            skip_opened(results.of(Op::Open)?)?;
            results.of(Op::Close).and_then(|r| r.skip(size_of_val(&CURRENT_STATEID)))
        } else {
            let r = results.of(Op::Create)?;
            r.skip(CHANGE_INFO_BYTES).and_then(|()| read_bitmap(r)).map(drop)
        };
        let handle = rest.and_then(|()| locator(results.of(Op::Getfh)?)).ok();
        let attributes = if handle.is_some() { self.stat(&mut results).await } else { None };
        let parent_attributes = if attributes.is_some() { self.stat(&mut results).await } else { None };
        Ok(CreateReply { parent_attributes, handle, attributes })
    }

    async fn remove(&self, dir: &[u8], name: &[u8], directory: bool) -> Result<Option<Stat>> {
        // REMOVE takes any type, so `rmdir` could delete a file that has just taken the name.
        let mut c = Compound::at(dir, name)?;
        c.add(Op::Lookup).opaque(name);
        let is_directory = c.add(if directory { Op::Verify } else { Op::Nverify });
        write_bitmap(is_directory, attributes::TYPE).opaque(&type_of(FileKind::Directory).to_be_bytes());
        c.go_to(dir)?;
        c.add(Op::Remove).opaque(name);
        let mut results = self.call_and_stat(c).await?;
        match results.status {
            SAME => Err(Error::new(Kind::IsADirectory, "REMOVE: the name is a directory")),
            NOT_SAME => Err(Error::new(Kind::NotADirectory, "REMOVE: the name is not a directory")),
            _ => {
                results.of(Op::Remove)?.skip(CHANGE_INFO_BYTES)?;
                Ok(self.stat(&mut results).await)
            }
        }
    }

    async fn rename(&self, from: (&[u8], &[u8]), to: (&[u8], &[u8])) -> Result<Option<Stat>> {
        let mut c = from_to(Compound::at(from.0, from.1)?, to)?;
        c.add(Op::Rename).opaque(from.1).opaque(to.1);
        let mut results = self.call_and_stat(c).await?;
        results.of(Op::Rename)?.skip(2 * CHANGE_INFO_BYTES)?;
        Ok(self.stat(&mut results).await)
    }

    async fn link(&self, file: &[u8], dir: &[u8], name: &[u8]) -> Result<Option<Stat>> {
        let mut c = from_to(Compound::on(file)?, (dir, name))?;
        c.add(Op::Link).opaque(name);
        c.go_to(file)?;
        let mut results = self.call_and_stat(c).await?;
        results.of(Op::Link)?.skip(CHANGE_INFO_BYTES)?;
        Ok(self.stat(&mut results).await)
    }

    async fn setattr(&self, object: &[u8], change: &Change) -> Result<Option<Stat>> {
        let build = |names: &Names| -> Result<Compound> {
            let mut c = Compound::on(object)?;
            write_change(c.add(Op::Setattr).words(&ANONYMOUS_STATEID), change, names);
            write_bitmap(c.add(Op::Getattr), STAT);
            Ok(c)
        };
        let mut results = self.call_naming(&attributes::ids_in(change), build).await?;
        read_bitmap(results.of(Op::Setattr)?)?;
        Ok(self.stat(&mut results).await)
    }

    async fn write(&self, file: &[u8], offset: u64, data: Bytes, stable: bool) -> Result<WriteReply> {
        let mut c = Compound::on(file)?;
        let len = data.len();
        c.add(Op::Write).words(&ANONYMOUS_STATEID).u64(offset).words(&[stable_how(stable), len as u32]);
        c.payload = data;
        let mut results = self.call_and_stat(c).await?;
        let written = WriteReply::decode(results.of(Op::Write)?, len, stable)?;
        Ok(WriteReply { attributes: self.stat(&mut results).await, ..written })
    }

    async fn commit(&self, file: &[u8]) -> Result<(Option<Stat>, Verifier)> {
        let mut c = Compound::on(file)?;
        c.add(Op::Commit).u64(0).words(&[0]);
        let mut results = self.call_and_stat(c).await?;
        let verifier = results.of(Op::Commit)?.array()?;
        Ok((self.stat(&mut results).await, verifier))
    }
}

/// Runs each decoder of this module on a copy of a reply.
#[cfg(test)]
pub(super) fn decode_as_everything(reply: impl Fn() -> Reader) {
    let ids = Ids::default();
    _ = (acl::decode(&mut reply(), &ids), Values::decode(&mut reply(), &ids), skip_opened(&mut reply()));
    _ = locks::denial(&mut reply());
    _ = Results::new(reply()).and_then(|results| holes::position(results, 1, false));
    _ = compound::Results::new(reply()).and_then(|mut results| compound::locator(results.of(Op::Getfh)?));
}
