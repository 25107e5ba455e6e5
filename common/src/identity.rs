//! Decides whether two descriptions are of the same file.
//!
//! A name can get another file at any time, and a file can get another name. A mount that confuses
//! the two shows an open file the bytes of a different one, or lets a user in by the permissions of
//! a former file. [`Identity::compare`] is therefore the only code that judges identity. Its
//! callers decide only what to do with the answer.

use crate::node::{Attr, FileKind, Node};
use xxhash_rust::xxh3::xxh3_64;

/// Starts the locator of a file that a NAS has yet to create. It means nothing to the server.
pub const PROVISIONAL_PREFIX: &[u8] = b"\xffnew-";

/// Returns whether `locator` has the [`PROVISIONAL_PREFIX`].
pub fn is_provisional(locator: &[u8]) -> bool {
    locator.starts_with(PROVISIONAL_PREFIX)
}

/// Returns the file id of an object that another program has stored, and that therefore has none in
/// its metadata. All mounts derive the same id from the object's `version`.
pub fn implied_id(version: &[u8]) -> u64 {
    xxh3_64(version)
}

/// Returns the stored mode, owner and group.
pub fn rights(attr: &Attr) -> [Option<u32>; 3] {
    [attr.mode, attr.uid, attr.gid]
}

/// How a source identifies its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    /// By a handle, as NFS does. A file keeps its handle through renames. The server gives a
    /// removed file's id to the next file at once, but never its handle.
    Handle,
    /// By a file id, as a local directory does. The locator is a path, so each hard link has its
    /// own, and a rename changes it.
    PathAndId,
    /// By a key, as a bucket does. Read-write mounts keep a file id in the object's metadata, which
    /// tells a change in place from a replacement. Read-only mounts and listings have no ids.
    Key,
}

/// What is known about a file at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Description<'a> {
    /// The file's handle, path or key.
    pub locator: &'a [u8],
    /// The version of its content.
    pub version: &'a [u8],
    /// Its attributes. A file id of zero is unknown.
    pub attr: &'a Attr,
}

impl<'a> From<&'a Node> for Description<'a> {
    fn from(node: &'a Node) -> Description<'a> {
        Description { locator: &node.locator, version: &node.version, attr: &node.attr }
    }
}

impl<'a> From<&'a Attr> for Description<'a> {
    /// Describes a file whose locator and version do not matter.
    fn from(attr: &'a Attr) -> Description<'a> {
        Description { locator: &[], version: &[], attr }
    }
}

/// What a reply is, compared with the file that was known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The same file, with the same version.
    Unchanged,
    /// The same file, with another version.
    NewVersion,
    /// Another file.
    OtherFile,
    /// Another file, which the kernel would not accept for the same inode. It has another type, or
    /// it is a symbolic link with another target.
    Incompatible,
}

/// The answer of [`Identity::compare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comparison {
    /// What the reply is. It counts as the same file unless something shows that it is not.
    pub relation: Relation,
    /// Whether both have a file id, and it is the same.
    pub ids_match: bool,
    /// Whether the locators differ.
    pub has_moved: bool,
    /// Whether the mode, the owner or the group differs.
    pub rights_differ: bool,
    /// Whether the size or the mtime differs.
    pub was_written: bool,
}

impl Comparison {
    /// Returns whether nothing shows that the reply is of another file. That is enough for a reply
    /// from the known file's own locator.
    pub fn is_same_file(self) -> bool {
        matches!(self.relation, Relation::Unchanged | Relation::NewVersion)
    }

    /// Returns whether the reply is of the same file, and has the same locator.
    pub fn is_same_file_in_place(self) -> bool {
        self.is_same_file() && !self.has_moved
    }

    /// Returns whether the ids prove that it is the same file. A reply from another locator needs
    /// this proof.
    pub fn is_proven_same_file(self) -> bool {
        self.is_same_file() && self.ids_match
    }

    /// Returns whether the same file has had at most a `chmod`, a `chown`, a link or a rename. Each
    /// of them changes the ctime, and so the version of a NAS file.
    pub fn has_same_content(self) -> bool {
        self.is_proven_same_file() && !self.was_written
    }
}

impl Identity {
    /// Compares a file that is `known` with a later `reply` of the source.
    pub fn compare<'a>(self, known: impl Into<Description<'a>>, reply: impl Into<Description<'a>>) -> Comparison {
        let known = known.into();
        let reply = reply.into();
        let has_ids = known.attr.fileid != 0 && reply.attr.fileid != 0;
        let ids_match = has_ids && known.attr.fileid == reply.attr.fileid;
        let ids_differ = has_ids && !ids_match;
        let has_moved = known.locator != reply.locator;
        let rights_differ = rights(known.attr) != rights(reply.attr);
        let is_same_version = known.version == reply.version;

        let is_other_file = match self {
            Identity::Handle => {
                let has_handles = !is_provisional(known.locator) && !is_provisional(reply.locator);
                ids_differ || has_handles && has_moved
            }
            Identity::PathAndId => ids_differ,
            Identity::Key => {
                // A backup tool uploads the same bytes again and drops the metadata with the id.
                // Readers lose nothing by that, unless the upload has set other permissions.
                let has_lost_id = reply.attr.fileid == implied_id(reply.version);
                let sets_rights = reply.attr.mode.is_some() && rights_differ;
                let is_stored_again = is_same_version && has_lost_id && !sets_rights;
                ids_differ && !is_stored_again
            }
        };
        // A link in a bucket is an object that holds its target, so each version is another link.
        let is_other_link = self == Identity::Key && known.attr.kind == FileKind::Symlink && !is_same_version;

        let relation = if known.attr.kind != reply.attr.kind || is_other_link {
            Relation::Incompatible
        } else if is_other_file {
            Relation::OtherFile
        } else if is_same_version {
            Relation::Unchanged
        } else {
            Relation::NewVersion
        };
        let was_written = known.attr.size != reply.attr.size || known.attr.mtime != reply.attr.mtime;
        Comparison { relation, ids_match, has_moved, rights_differ, was_written }
    }
}

#[cfg(test)]
mod tests {
    use super::Relation::{Incompatible, NewVersion, OtherFile, Unchanged};
    use super::*;
    use crate::node::Time;
    use bytes::Bytes;

    const KINDS: [Identity; 3] = [Identity::Handle, Identity::PathAndId, Identity::Key];

    fn file(locator: &'static [u8], version: &'static str, fileid: u64) -> Node {
        let attr = Attr { fileid, mode: Some(0o644), ..Attr::object(10, Time::default()) };
        Node { locator: Bytes::from_static(locator), version: version.into(), attr }
    }

    fn with(mut node: Node, change: impl FnOnce(&mut Attr)) -> Node {
        change(&mut node.attr);
        node
    }

    #[test]
    fn each_kind_of_source_tells_its_files_apart() {
        let known = file(b"a", "1", 7);
        let without_id = file(b"a", "1", implied_id(b"1"));
        // The answers are in the order of `KINDS`.
        let table = [
            ("nothing", file(b"a", "1", 7), [Unchanged; 3]),
            ("a write", file(b"a", "2", 7), [NewVersion; 3]),
            ("a replacement", file(b"a", "2", 8), [OtherFile; 3]),
            ("a new file with the same bytes", file(b"a", "1", 8), [OtherFile; 3]),
            ("a reply without an id", file(b"a", "2", 0), [NewVersion; 3]),
            ("the id at another locator", file(b"b", "2", 7), [OtherFile, NewVersion, NewVersion]),
            ("the same upload again", without_id.clone(), [OtherFile, OtherFile, Unchanged]),
            ("that without a mode", with(without_id.clone(), |a| a.mode = None), [OtherFile, OtherFile, Unchanged]),
            ("that as a private file", with(without_id, |a| a.mode = Some(0o600)), [OtherFile; 3]),
            ("a directory", with(file(b"a", "1", 7), |a| a.kind = FileKind::Directory), [Incompatible; 3]),
        ];
        for (event, reply, expected) in table {
            assert_eq!(KINDS.map(|identity| identity.compare(&known, &reply).relation), expected, "after {event}");
        }
    }

    #[test]
    fn only_a_bucket_takes_each_version_of_a_link_for_another_link() {
        let link = |version| with(file(b"a", version, 7), |attr| attr.kind = FileKind::Symlink);
        let relations = KINDS.map(|identity| identity.compare(&link("1"), &link("2")).relation);
        assert_eq!(relations, [NewVersion, NewVersion, Incompatible]);
    }

    #[test]
    fn a_file_that_the_server_has_yet_to_create_may_be_any_file_but_proves_nothing() {
        let comparison = Identity::Handle.compare(&file(b"\xffnew-1", "1", 0), &file(b"a", "2", 7));
        assert!(comparison.is_same_file());
        assert!(!comparison.is_same_file_in_place());
        assert!(!comparison.is_proven_same_file());
    }

    #[test]
    fn a_chmod_keeps_the_content_only_if_ids_prove_the_file() {
        for (fileid, expected) in [(7, true), (0, false)] {
            let known = file(b"a", "1", fileid);
            let private = with(file(b"a", "2", fileid), |attr| attr.mode = Some(0o600));
            let comparison = Identity::Handle.compare(&known, &private);
            assert!(comparison.rights_differ);
            assert_eq!(comparison.has_same_content(), expected);
            let longer = with(private, |attr| attr.size += 1);
            assert!(!Identity::Handle.compare(&known, &longer).has_same_content());
        }
    }
}
