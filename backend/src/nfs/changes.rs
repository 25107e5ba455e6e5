//! The NFSv3 procedures that modify an export (RFC 1813 section 3).
//!
//! Each function encodes its arguments, makes one call and decodes the reply. The callers are
//! `tree` and `open`. The read-only procedures are in `ops`.

use super::ops::{fh, handle};
use super::rpc::RpcClient;
use super::status::check;
use super::xdr::{Reader, garbled};
use bytes::Bytes;
use efc_common::Result;
use nfs3_types::nfs3::{
    COMMIT3args, CREATE3args, LINK3args, MKDIR3args, MKNOD3args, REMOVE3args, RENAME3args, RMDIR3args, SETATTR3args,
    SYMLINK3args, cookieverf3, createhow3, createverf3, diropargs3, fattr3, filename3, mknoddata3, nfs_fh3, nfspath3,
    sattr3, sattrguard3, symlinkdata3, wcc_attr,
};
use nfs3_types::xdr_codec::{Opaque, Pack, Result as Packed};
use std::io::Write;

const SETATTR: u32 = 2;
const WRITE: u32 = 7;
const CREATE: u32 = 8;
const MKDIR: u32 = 9;
const SYMLINK: u32 = 10;
const MKNOD: u32 = 11;
const REMOVE: u32 = 12;
const RMDIR: u32 = 13;
const RENAME: u32 = 14;
const LINK: u32 = 15;
const COMMIT: u32 = 21;

/// A write verifier. If it changes between replies, the server may have lost uncommitted data.
pub(super) type Verifier = [u8; 8];

/// The reply to a procedure that creates a node. The protocol makes every field optional.
pub(super) struct CreateReply {
    pub(super) handle: Option<Bytes>,
    pub(super) attributes: Option<fattr3>,
    /// The parent directory's attributes after the change.
    pub(super) parent_attributes: Option<fattr3>,
}

/// A WRITE reply.
pub(super) struct WriteReply {
    pub(super) attributes: Option<fattr3>,
    /// The number of bytes written, from one up to the number sent.
    pub(super) count: usize,
    /// Whether the data is already on stable storage.
    pub(super) stable: bool,
    pub(super) verifier: Verifier,
}

fn dir_op_args<'a>(dir: &[u8], name: &'a [u8]) -> Result<diropargs3<'a>> {
    Ok(diropargs3 { dir: fh(dir)?, name: filename3(Opaque::borrowed(name)) })
}

/// Decodes `wcc_data` and returns only the attributes from after the change.
fn decode_post_op_attributes(r: &mut Reader) -> Result<Option<fattr3>> {
    r.optional::<wcc_attr>()?;
    r.optional()
}

fn decode_create(mut r: Reader, operation: &str) -> Result<CreateReply> {
    check(&mut r, operation)?;
    let handle = if r.bool()? { Some(handle(&mut r)?) } else { None };
    Ok(CreateReply { handle, attributes: r.optional()?, parent_attributes: decode_post_op_attributes(&mut r)? })
}

/// Creates a regular file with an EXCLUSIVE CREATE. Repeating the call with the same verifier
/// returns the same file.
pub(super) async fn create(client: &RpcClient, dir: &[u8], name: &[u8], verifier: [u8; 8]) -> Result<CreateReply> {
    let how = createhow3::EXCLUSIVE(createverf3(verifier));
    decode_create(client.call(CREATE, &CREATE3args { where_: dir_op_args(dir, name)?, how }).await?, "CREATE")
}

/// Creates a directory.
pub(super) async fn mkdir(client: &RpcClient, dir: &[u8], name: &[u8], attributes: sattr3) -> Result<CreateReply> {
    decode_create(client.call(MKDIR, &MKDIR3args { where_: dir_op_args(dir, name)?, attributes }).await?, "MKDIR")
}

/// Creates a symbolic link.
pub(super) async fn symlink(
    client: &RpcClient,
    dir: &[u8],
    name: &[u8],
    target: &[u8],
    attributes: sattr3,
) -> Result<CreateReply> {
    let symlink = symlinkdata3 { symlink_attributes: attributes, symlink_data: nfspath3(Opaque::borrowed(target)) };
    decode_create(client.call(SYMLINK, &SYMLINK3args { where_: dir_op_args(dir, name)?, symlink }).await?, "SYMLINK")
}

/// Creates a device, FIFO or socket.
pub(super) async fn mknod(client: &RpcClient, dir: &[u8], name: &[u8], what: mknoddata3) -> Result<CreateReply> {
    decode_create(client.call(MKNOD, &MKNOD3args { where_: dir_op_args(dir, name)?, what }).await?, "MKNOD")
}

/// Sends RMDIR if `directory` is set, and REMOVE otherwise.
pub(super) async fn remove(client: &RpcClient, dir: &[u8], name: &[u8], directory: bool) -> Result<()> {
    let object = dir_op_args(dir, name)?;
    if directory {
        check(&mut client.call(RMDIR, &RMDIR3args { object }).await?, "RMDIR")
    } else {
        check(&mut client.call(REMOVE, &REMOVE3args { object }).await?, "REMOVE")
    }
}

/// Renames an entry. `from` and `to` are each a directory handle and a name.
pub(super) async fn rename(client: &RpcClient, from: (&[u8], &[u8]), to: (&[u8], &[u8])) -> Result<()> {
    let arguments = RENAME3args { from: dir_op_args(from.0, from.1)?, to: dir_op_args(to.0, to.1)? };
    check(&mut client.call(RENAME, &arguments).await?, "RENAME")
}

/// Creates a hard link and returns the file's new attributes, if the server sent them.
pub(super) async fn link(client: &RpcClient, file: &[u8], dir: &[u8], name: &[u8]) -> Result<Option<fattr3>> {
    let mut r = client.call(LINK, &LINK3args { file: fh(file)?, link: dir_op_args(dir, name)? }).await?;
    check(&mut r, "LINK")?;
    r.optional()
}

/// Sends an unguarded SETATTR and returns the new attributes, if the server sent them.
pub(super) async fn setattr(client: &RpcClient, object: &[u8], new_attributes: sattr3) -> Result<Option<fattr3>> {
    let arguments = SETATTR3args { object: fh(object)?, new_attributes, guard: sattrguard3::None };
    let mut r = client.call(SETATTR, &arguments).await?;
    check(&mut r, "SETATTR")?;
    decode_post_op_attributes(&mut r)
}

/// The arguments of a WRITE without the data, which is sent separately to avoid a copy.
struct WriteHead {
    file: nfs_fh3,
    offset: u64,
    len: u32,
    stable: bool,
}

impl Pack for WriteHead {
    fn packed_size(&self) -> usize {
        self.file.packed_size() + 20
    }

    fn pack(&self, out: &mut impl Write) -> Packed<usize> {
        // stable_how is FILE_SYNC (2) or UNSTABLE (0). The length appears twice, as the count and
        // as the data's length prefix.
        let stable: u32 = if self.stable { 2 } else { 0 };
        let mut n = self.file.pack(out)? + self.offset.pack(out)?;
        for word in [self.len, stable, self.len] {
            n += word.pack(out)?;
        }
        Ok(n)
    }
}

/// Sends one WRITE. The server may accept only a prefix of `data`. If `stable` is set, the data
/// must reach stable storage before the reply.
pub(super) async fn write(
    client: &RpcClient,
    file: &[u8],
    offset: u64,
    data: Bytes,
    stable: bool,
) -> Result<WriteReply> {
    let len = data.len();
    let head = WriteHead { file: fh(file)?, offset, len: len as u32, stable };
    let mut r = client.call_with(WRITE, &head, data).await?;
    let written = decode_write(&mut r, len)?;
    if stable && !written.stable {
        return Err(garbled("a stable WRITE was not committed"));
    }
    Ok(written)
}

fn decode_write(r: &mut Reader, sent: usize) -> Result<WriteReply> {
    check(r, "WRITE")?;
    let attributes = decode_post_op_attributes(r)?;
    let (count, committed) = (r.u32()? as usize, r.u32()?);
    let cookieverf3(verifier) = r.fixed()?;
    if count == 0 || count > sent {
        return Err(garbled(&format!("WRITE accepted {count} of {sent} bytes")));
    }
    Ok(WriteReply { attributes, count, stable: committed != 0, verifier })
}

/// Commits a whole file and returns its attributes and the server's verifier. Earlier WRITEs are
/// known to be durable only if they returned the same verifier.
pub(super) async fn commit(client: &RpcClient, file: &[u8]) -> Result<(Option<fattr3>, Verifier)> {
    let mut r = client.call(COMMIT, &COMMIT3args { file: fh(file)?, offset: 0, count: 0 }).await?;
    check(&mut r, "COMMIT")?;
    let attributes = decode_post_op_attributes(&mut r)?;
    let cookieverf3(verifier) = r.fixed()?;
    Ok((attributes, verifier))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::connect_counted;
    use crate::tree::{NewKind, NewNode};
    use efc_common::Kind;
    use efc_common::source::{SecretRef, SourceSpec};
    use proptest::prelude::*;

    fn words(list: &[u32]) -> Reader {
        Reader(list.iter().flat_map(|w| w.to_be_bytes()).collect())
    }

    #[test]
    fn a_write_reply_with_an_impossible_count_is_rejected() {
        let written = decode_write(&mut words(&[0, 0, 0, 5, 0, 1, 2]), 8).expect("written");
        assert_eq!((written.count, written.stable, written.verifier), (5, false, [0, 0, 0, 1, 0, 0, 0, 2]));
        assert!(decode_write(&mut words(&[0, 0, 0, 8, 2, 1, 2]), 8).expect("written").stable);
        for count in [0, 9] {
            let refused = decode_write(&mut words(&[0, 0, 0, count, 0, 1, 2]), 8);
            assert!(refused.is_err_and(|e| e.is(Kind::Corrupt)), "{count}");
        }
    }

    #[test]
    fn write_head_reports_its_packed_size_correctly() {
        let head = WriteHead { file: fh(b"handle").expect("a handle"), offset: 1 << 40, len: 5, stable: true };
        let mut out = Vec::new();
        assert_eq!(head.pack(&mut out).expect("packed"), out.len());
        assert_eq!(head.packed_size(), out.len());
        assert_eq!(out[12..], [0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 2, 0, 0, 0, 5]);
    }

    /// Checks that a real server behaves as [`create`] assumes.
    #[tokio::test]
    async fn exclusive_create_with_the_same_verifier_returns_the_same_file() {
        let dir = efc_testkit::scratch("exclusive").expect("scratch");
        let server = efc_testkit::Ganesha::start(dir.path()).expect("ganesha");
        let timeout = std::time::Duration::from_secs(5);
        let port = Some(server.mount_port());
        let path = dir.path().to_str().expect("utf-8");
        let root = super::super::mount::mount("127.0.0.1", port, path, timeout).await.expect("mount").handle;
        let client = RpcClient::new(super::super::ops::NFS, &format!("127.0.0.1:{}", server.port()), 1, timeout);
        let first = create(&client, &root, b"file", [7; 8]).await.expect("create");
        let again = create(&client, &root, b"file", [7; 8]).await.expect("repeat the create");
        assert_eq!(first.handle.expect("a handle"), again.handle.expect("a handle"));
        let other = create(&client, &root, b"file", [8; 8]).await;
        assert!(other.is_err_and(|e| e.is(Kind::AlreadyExists)));
    }

    /// Simulates a process that crashed between CREATE and SETATTR.
    #[tokio::test]
    async fn a_file_that_another_process_left_without_attributes_is_finished() {
        let dir = efc_testkit::scratch("unfinished").expect("scratch");
        let server = efc_testkit::Ganesha::start(dir.path()).expect("ganesha");
        let options = [("mount_port".to_string(), server.mount_port().to_string())].into();
        let spec = SourceSpec::parse(&server.url(), options, SecretRef::Anonymous).expect("a source");
        let origin = connect_counted(&spec, None).await.expect("connect");
        let (tree, root) = (origin.tree.expect("a tree"), origin.backend.root().await.expect("root").locator);
        let doubt = tree.in_doubt().expect("a tree for retries");
        let client = RpcClient::new(super::super::ops::NFS, &spec.endpoint, 1, std::time::Duration::from_secs(5));
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock").as_secs() as i64;
        for (name, mode, uid) in [(&b"root"[..], 0o600, 0), (b"user", 0o4711, 1234), (b"object", 0o444, 1234)] {
            let wanted = NewNode { kind: NewKind::File, mode, uid, gid: uid };
            let left = create(&client, &root, name, [7; 8]).await.expect("create").attributes.expect("attributes");
            assert!((i64::from(left.mtime.seconds) - now).abs() > 3600, "no verifier in mtime: {:?}", left.mtime);
            assert!(tree.create(&root, name, &wanted).await.is_err_and(|e| e.is(Kind::AlreadyExists)));
            let made = doubt.create(&root, name, &wanted).await.expect("finished").attr;
            assert_eq!(made.fileid, left.fileid);
            assert_eq!((made.mode, made.uid, made.gid), (Some(mode), Some(uid), Some(uid)), "{left:?}");
            assert!((made.mtime.secs - now).abs() < 3600, "{:?}", made.mtime);
            // The file is now complete, and is recognized even though the verifier differs.
            let again = doubt.create(&root, name, &wanted).await.expect("retry the create").attr;
            assert_eq!(again.fileid, left.fileid);
            if uid != 0 {
                let other = NewNode { uid: 99, ..wanted };
                let refused = doubt.create(&root, name, &other).await;
                assert!(refused.is_err_and(|e| e.is(Kind::AlreadyExists)), "the file belongs to another user");
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_replies_never_panics(list in proptest::collection::vec(prop_oneof![0u32..3, any::<u32>()], 0..80)) {
            let _ = decode_write(&mut words(&list), 64);
            let _ = decode_create(words(&list), "MKDIR");
        }
    }
}
