//! Fuzzes the decoders of what an NFS server answers.

use super::listings::Position;
use super::protocol::{DirCursor, WriteReply, link_target};
use super::xdr::{Reader, words};
use super::{rpc, v3, v4};
use bytes::Bytes;

#[test]
fn fuzz_nfs_replies() {
    let lists: [&[u32]; 4] = [
        &[7, 1, 0, 0, 0, 0],
        &[0, 0, 0, 1, 0, 1, 1, 0x6100_0000, 0, 2, 0, 1, 4, 9, 0, 1],
        &[2, 0x0010_011a, 0x0030_a23a, 96, 1, 0, 1, 0, 9, 0, 1, 0, 1, 0, 2, 0o644, 1, 1, 0x3000_0000, 1, 0x3000_0000],
        &[1, 0, 0, 0x1f, 6, 0x4f57_4e45, 0x5240_0000],
    ];
    efc_samples::fuzz(&lists.map(|list| words(list).0), |bytes| {
        let reply = || Reader(Bytes::copy_from_slice(bytes));
        _ = rpc::accepted(reply().0, rpc::Program { number: 100_003, version: 3, name: "NFS" });
        _ = (WriteReply::decode(&mut reply(), 64, true), link_target(&mut reply()), Position::decode(reply().0));
        _ = (v3::codec::decode_list(reply(), DirCursor::default()), v3::codec::decode_read(reply(), 64));
        _ = v3::codec::decode_names(reply(), DirCursor::default());
        _ = (v3::codec::decode_create(reply()), v3::acl::decode(&mut reply()), v3::mount::decode_exports(&mut reply()));
        v4::decode_as_everything(reply);
    });
}
