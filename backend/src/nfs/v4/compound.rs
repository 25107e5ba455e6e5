//! Builds a COMPOUND call and reads its results (RFC 8881 section 16.2).
//!
//! The server runs the operations in order, and stops at the first that fails.

use crate::nfs::status::check;
use crate::nfs::turns::Subject;
use crate::nfs::xdr::{Encoder, Reader, garbled};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};

/// Precedes the file handle in a locator, so that a worker knows which version to speak.
pub(in crate::nfs) const LOCATOR_PREFIX: &[u8] = b"\xffnfs4";
const HANDLE_BYTES_MAX: usize = 128;

/// The operations of RFC 8881 section 18, RFC 7862 and RFC 8276 that we use.
#[derive(Debug, Clone, Copy)]
pub(super) enum Op {
    Access = 3,
    Close = 4,
    Commit = 5,
    Create = 6,
    Getattr = 9,
    Getfh = 10,
    Link = 11,
    Lock = 12,
    Lockt = 13,
    Locku = 14,
    Lookup = 15,
    Lookupp = 16,
    Nverify = 17,
    Open = 18,
    Putfh = 22,
    Putrootfh = 24,
    Read = 25,
    Readdir = 26,
    Readlink = 27,
    Remove = 28,
    Rename = 29,
    Savefh = 32,
    Setattr = 34,
    Verify = 37,
    Write = 38,
    BindConnToSession = 41,
    ExchangeId = 42,
    CreateSession = 43,
    FreeStateid = 45,
    Sequence = 53,
    TestStateid = 55,
    ReclaimComplete = 58,
    Allocate = 59,
    Deallocate = 62,
    Seek = 69,
    Getxattr = 72,
    Setxattr = 73,
    Listxattrs = 74,
    Removexattr = 75,
}

/// A list of operations.
#[derive(Default)]
pub(super) struct Compound {
    pub(super) subjects: Vec<Subject>,
    pub(super) count: u32,
    pub(super) head: Encoder,
    /// The data of a WRITE, which is not copied. Later operations go to `tail`.
    pub(super) payload: Bytes,
    pub(super) tail: Encoder,
}

impl Compound {
    /// Starts a list of operations on the file at `locator`.
    pub(super) fn on(locator: &[u8]) -> Result<Compound> {
        let mut compound = Compound { subjects: vec![Subject::file(locator)], ..Compound::default() };
        compound.go_to(locator).map(|()| compound)
    }

    /// Starts a list of operations on a directory that are about only one of its names.
    pub(super) fn at(dir: &[u8], name: &[u8]) -> Result<Compound> {
        Ok(Compound { subjects: vec![Subject::name((dir, name))], ..Compound::on(dir)? })
    }

    /// Makes the next operations apply to the file at `locator`.
    pub(super) fn go_to(&mut self, locator: &[u8]) -> Result<()> {
        let handle = locator.strip_prefix(LOCATOR_PREFIX).filter(|h| (1..=HANDLE_BYTES_MAX).contains(&h.len()));
        let invalid = || Error::new(Kind::Invalid, format!("invalid NFSv4 file handle ({} bytes)", locator.len()));
        self.add(Op::Putfh).opaque(handle.ok_or_else(invalid)?);
        Ok(())
    }

    /// Appends an operation, and returns the place for its arguments.
    pub(super) fn add(&mut self, op: Op) -> &mut Encoder {
        self.count += 1;
        if self.payload.is_empty() { &mut self.head } else { &mut self.tail }.words(&[op as u32])
    }
}

/// The results of a [`Compound`].
pub(super) struct Results {
    /// The status of the last operation that ran.
    pub(super) status: u32,
    /// The `sr_status_flags` of the call's SEQUENCE.
    pub(super) flags: u32,
    left: u32,
    reader: Reader,
}

impl Results {
    pub(super) fn new(mut reader: Reader) -> Result<Results> {
        let status = reader.u32()?;
        let _tag = reader.opaque(usize::MAX)?;
        let left = reader.u32()?;
        Ok(Results { status, flags: 0, left, reader })
    }

    /// Moves on to the result of `op`. The results in between must have no content.
    ///
    /// # Errors
    /// Fails with the status of `op`, or of an earlier operation that has failed.
    pub(super) fn of(&mut self, op: Op) -> Result<&mut Reader> {
        self.of_either(op, 0)
    }

    /// Like [`Results::of`], but also returns the content that comes with the status `expected`.
    pub(super) fn of_either(&mut self, op: Op, expected: u32) -> Result<&mut Reader> {
        while self.left > 0 {
            self.left -= 1;
            let number = self.reader.u32()?;
            let status = self.reader.u32()?;
            if status != expected {
                check(status, 4, op)?;
            }
            if number == op as u32 {
                return Ok(&mut self.reader);
            }
        }
        check(self.status, 4, op)?;
        Err(garbled(&format!("it lacks the result of {op:?}")))
    }
}

/// Decodes a file handle into a locator.
pub(super) fn locator(r: &mut Reader) -> Result<Bytes> {
    match &r.opaque(HANDLE_BYTES_MAX)?[..] {
        [] => Err(garbled("an empty file handle")),
        handle => Ok([LOCATOR_PREFIX, handle].concat().into()),
    }
}
