//! The FUSE INIT handshake, in which a session and the kernel negotiate features and limits.
//!
//! The kernel sends INIT only once per connection. The result is therefore saved as an
//! [`InitRecord`] and passed along with the connection's descriptor. A process that adopts the
//! running mount turns the record back into an INIT request and replays it to `fuser`.

use efc_common::{Error, Kind, Result};
use fuser::InitFlags;
use serde::{Deserialize, Serialize};

use super::session::SessionConfig;
use super::settings::max_pages_limit;

/// The format version of [`InitRecord`]. Records with any other version are rejected.
pub const INIT_RECORD_FORMAT: u32 = 1;

/// The size of an INIT request: `fuse_in_header` (40 bytes) plus `fuse_init_in` (64 bytes).
const INIT_REQUEST_BYTES: usize = 104;
const OPCODE_INIT: u32 = 26;

/// The maximum request size in pages on kernels where it is not configurable.
const PAGES_MAX: u32 = 256;
/// The maximum size of a READ or WRITE. The kernel caps it at `fs.fuse.max_pages_limit` pages.
const MAX_REQUEST_BYTES: u32 = 1 << 20;
/// The read-ahead size to request at INIT. The kernel offers only 128 KiB, so use
/// [`SessionConfig::bdi_read_ahead_kb`] for more.
const MAX_READAHEAD_BYTES: u32 = 1 << 20;

/// The result of the INIT handshake. It is stored as JSON for the next mount process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRecord {
    /// The format version, [`INIT_RECORD_FORMAT`].
    pub format: u32,
    /// The kernel's major protocol version.
    pub abi_major: u32,
    /// The kernel's minor protocol version.
    pub abi_minor: u32,
    /// The INIT flags that the kernel offered, with `flags2` in the upper 32 bits.
    pub offered: u64,
    /// The INIT flags that were enabled.
    pub granted: u64,
    /// The read-ahead size that the kernel offered, in bytes.
    pub max_readahead_offered: u32,
    /// The negotiated read-ahead size in bytes.
    pub max_readahead: u32,
    /// The maximum size of a READ or WRITE, capped by the system's limit.
    pub max_request_bytes: u32,
    /// The maximum number of background requests in flight.
    pub max_background: u16,
    /// The mount's device number `(major, minor)`, by which the next process identifies the mount.
    /// It is `None` until the mount exists.
    pub device: Option<(u32, u32)>,
}

impl InitRecord {
    /// Serializes the record as JSON.
    ///
    /// # Errors
    /// Propagates serializer errors, which do not occur in practice.
    pub fn to_bytes(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self).map_err(|e| Error::new(Kind::Invalid, "cannot encode the INIT record").caused_by(e))
    }

    /// Parses the output of [`InitRecord::to_bytes`].
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the bytes are not a record, or [`Kind::Unsupported`] if its
    /// format or protocol version is not supported.
    pub fn from_bytes(bytes: &[u8]) -> Result<InitRecord> {
        let record: InitRecord = serde_json::from_slice(bytes)
            .map_err(|e| Error::new(Kind::Corrupt, "saved INIT record is not readable").caused_by(e))?;
        record.check()?;
        Ok(record)
    }

    /// Returns whether the kernel can resend unanswered requests.
    pub(super) fn has_resend(&self) -> bool {
        self.granted & InitFlags::FUSE_HAS_RESEND.bits() != 0
    }

    /// Checks that this process supports the record's format and protocol version.
    pub(super) fn check(&self) -> Result<()> {
        if self.format != INIT_RECORD_FORMAT {
            let text = format!("saved INIT record has format {}, this version reads {INIT_RECORD_FORMAT}", self.format);
            return Err(Error::new(Kind::Unsupported, text));
        }
        if self.abi_major != 7 || self.abi_minor < 6 {
            let text = format!("saved INIT record is for FUSE {}.{}, not 7.x", self.abi_major, self.abi_minor);
            return Err(Error::new(Kind::Unsupported, text));
        }
        Ok(())
    }

    /// Rebuilds the kernel's INIT request. Fields that `fuser` does not need are zero.
    pub(super) fn replay(&self) -> [u8; INIT_REQUEST_BYTES] {
        let high = (self.offered >> 32) as u32;
        let mut low = self.offered as u32;
        if high != 0 {
            low |= InitFlags::FUSE_INIT_EXT.bits() as u32;
        }
        let mut out = [0u8; INIT_REQUEST_BYTES];
        let mut put32 = |at: usize, v: u32| out[at..at + 4].copy_from_slice(&v.to_ne_bytes());
        put32(0, INIT_REQUEST_BYTES as u32);
        put32(4, OPCODE_INIT);
        // unique = 1; node, uid, gid, pid stay 0.
        put32(8, if cfg!(target_endian = "little") { 1 } else { 0 });
        put32(12, if cfg!(target_endian = "little") { 0 } else { 1 });
        for (i, v) in [self.abi_major, self.abi_minor, self.max_readahead_offered, low, high].into_iter().enumerate() {
            put32(40 + 4 * i, v);
        }
        out
    }

    /// Extracts the protocol version and the offered flags from a raw INIT request.
    pub(super) fn offered_by(request: &[u8]) -> Result<((u32, u32), u64)> {
        let word = |at: usize| -> Result<u32> {
            let bytes = request.get(at..at + 4).and_then(|b| b.try_into().ok());
            bytes.map(u32::from_ne_bytes).ok_or_else(|| Error::new(Kind::Corrupt, "INIT request is too short"))
        };
        if word(4)? != OPCODE_INIT {
            return Err(Error::new(Kind::Corrupt, "the kernel's first request is not INIT"));
        }
        let mut offered = u64::from(word(52)?);
        if offered & InitFlags::FUSE_INIT_EXT.bits() != 0 {
            offered |= u64::from(word(56)?) << 32;
        }
        Ok(((word(40)?, word(44)?), offered & !InitFlags::FUSE_INIT_EXT.bits()))
    }
}

/// Returns the size of the kernel's pages.
pub(super) fn page_bytes() -> u32 {
    // SAFETY: `sysconf` only reads a system constant.
    u32::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

/// The features and limits that a session requests in the handshake.
#[derive(Debug, Clone)]
pub(super) struct InitRequest {
    flags: InitFlags,
    max_background: u16,
    congestion_threshold: u16,
}

impl InitRequest {
    /// Derives the request from `config`. Two flags are deliberately never requested:
    ///
    /// - READDIRPLUS_AUTO, because the kernel would stop requesting attributes after the first
    ///   page, and each further file would cost a LOOKUP.
    /// - EXPORT_SUPPORT, because the kernel would request inodes by number long after it has
    ///   forgotten them.
    pub(super) fn new(config: &SessionConfig) -> InitRequest {
        let mut flags = InitFlags::FUSE_ASYNC_READ
            | InitFlags::FUSE_BIG_WRITES
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_HAS_EXPIRE_ONLY
            | InitFlags::FUSE_HAS_RESEND
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        flags.set(InitFlags::FUSE_NO_OPEN_SUPPORT, config.no_open);
        // Without this flag, libaio and io_uring read one request at a time. It would also split a
        // large direct append into concurrent WRITEs, whose order no thread here can tell.
        flags.set(InitFlags::FUSE_ASYNC_DIO, config.no_open);
        flags.set(InitFlags::FUSE_PASSTHROUGH, config.passthrough);
        // The kernel allows idmapped mounts (pods with `hostUsers: false`) only if it checks
        // permissions itself.
        flags.set(InitFlags::FUSE_ALLOW_IDMAP, config.default_permissions && !config.needs_ids);
        flags.set(InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_DONT_MASK, config.acls);
        flags.set(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS, config.locks);
        if config.baseline {
            // Linux 5.10 has only the lower 32 flags.
            flags &= InitFlags::from_bits_truncate(u32::MAX.into());
        }
        let max_background = config.max_background.max(1);
        InitRequest { flags, max_background, congestion_threshold: (max_background / 4 * 3).clamp(1, max_background) }
    }

    /// Negotiates with the kernel. This cannot fail, because it requests only features that the
    /// kernel offers.
    pub(super) fn negotiate(&self, kernel: &mut fuser::KernelConfig) -> InitRecord {
        let offered = kernel.capabilities();
        let granted = self.flags & offered;
        // `fuser` requests some flags by default. ASYNC_DIO would reorder direct appends, and
        // SETXATTR_EXT would make it misread requests on a connection that began without that flag.
        kernel.remove_capabilities(InitFlags::all());
        let mut result = kernel.add_capabilities(granted).map_err(|bits| bits.bits());
        if granted.contains(InitFlags::FUSE_PASSTHROUGH) {
            // A depth of 1 still allows overlayfs on top of the mount.
            result = result.and(kernel.set_max_stack_depth(1).map(drop).map_err(u64::from));
        }
        // A setter that fails returns the nearest value that it would accept.
        let max_readahead_offered = match kernel.set_max_readahead(u32::MAX) {
            Ok(_) => u32::MAX,
            Err(most) => most,
        };
        let max_readahead = MAX_READAHEAD_BYTES.min(max_readahead_offered);
        if max_readahead > 0 {
            result = result.and(kernel.set_max_readahead(max_readahead).map(drop).map_err(u64::from));
        }
        let max_write = match kernel.set_max_write(MAX_REQUEST_BYTES) {
            Ok(_) => MAX_REQUEST_BYTES,
            Err(nearest) => kernel.set_max_write(nearest).map_or(nearest, |_| nearest),
        };
        result = result.and(kernel.set_max_background(self.max_background).map(drop).map_err(u64::from));
        result = result.and(kernel.set_congestion_threshold(self.congestion_threshold).map(drop).map_err(u64::from));
        if let Err(refused) = result {
            tracing::warn!(refused, "a value in the INIT reply was rejected; using its default");
        }
        let system_bytes = max_pages_limit().unwrap_or(PAGES_MAX).saturating_mul(page_bytes());
        let abi = kernel.kernel_abi();
        InitRecord {
            format: INIT_RECORD_FORMAT,
            abi_major: abi.0,
            abi_minor: abi.1,
            offered: offered.bits(),
            granted: granted.bits(),
            max_readahead_offered,
            max_readahead,
            max_request_bytes: max_write.min(system_bytes),
            max_background: self.max_background,
            device: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> InitRecord {
        InitRecord {
            format: INIT_RECORD_FORMAT,
            abi_major: 7,
            abi_minor: 45,
            offered: InitFlags::FUSE_ASYNC_READ.bits() | InitFlags::FUSE_HAS_RESEND.bits(),
            granted: InitFlags::FUSE_ASYNC_READ.bits(),
            max_readahead_offered: 131_072,
            max_readahead: 131_072,
            max_request_bytes: 1 << 20,
            max_background: 64,
            device: Some((0, 42)),
        }
    }

    #[test]
    fn a_record_survives_storage_and_replay() {
        let r = record();
        assert_eq!(InitRecord::from_bytes(&r.to_bytes().expect("writes")).expect("reads"), r);
        assert_eq!(InitRecord::offered_by(&r.replay()).expect("parses"), ((7, 45), r.offered));
    }

    #[test]
    fn malformed_and_unsupported_records_are_rejected() {
        let err = |bytes: &[u8]| InitRecord::from_bytes(bytes).expect_err("refused").kind();
        assert_eq!(err(b"{}"), Kind::Corrupt);
        let later = InitRecord { format: 2, ..record() };
        assert_eq!(err(&later.to_bytes().expect("writes")), Kind::Unsupported);
        let other = InitRecord { abi_major: 8, ..record() };
        assert_eq!(err(&other.to_bytes().expect("writes")), Kind::Unsupported);
        assert_eq!(InitRecord::offered_by(&[0; 20]).expect_err("short").kind(), Kind::Corrupt);
    }
}
