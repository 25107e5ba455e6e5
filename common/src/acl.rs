//! POSIX access control lists (acl(5)), in the form of Linux's extended attributes.
//!
//! A value is the version 2 followed by the entries. Each entry has a 16-bit tag, 16 permission
//! bits and a 32-bit id. All numbers are little-endian (linux/posix_acl_xattr.h).

use crate::{Error, Kind, Result};
use bytes::{Buf, BufMut, Bytes};

/// The extended attribute that decides who may use a node.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The extended attribute that the new entries of a directory inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// The most entries in a list, which is also the limit of NFS.
pub const RULES_MAX: usize = 1024;
const VERSION: u32 = 2;

/// Whom an entry applies to. A list has its entries in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whom {
    /// The node's owner.
    Owner,
    /// The user with this id.
    User(u32),
    /// The node's group.
    OwningGroup,
    /// The group with this id.
    Group(u32),
    /// Limits all entries except `Owner` and `Others`. The mode shows it as the group's bits.
    Mask,
    /// Everybody else.
    Others,
}

impl Whom {
    /// Decodes a tag and an id. NFSv3 uses the same numbers as Linux.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for an unknown tag.
    pub fn new(tag: u32, id: u32) -> Result<Whom> {
        let all = [Whom::Owner, Whom::User(id), Whom::OwningGroup, Whom::Group(id), Whom::Mask, Whom::Others];
        all.into_iter().find(|whom| whom.numbers().0 == tag).ok_or_else(malformed)
    }

    /// Returns the tag and the id.
    pub fn numbers(self) -> (u32, u32) {
        match self {
            Whom::Owner => (1, u32::MAX),
            Whom::User(id) => (2, id),
            Whom::OwningGroup => (4, u32::MAX),
            Whom::Group(id) => (8, id),
            Whom::Mask => (16, u32::MAX),
            Whom::Others => (32, u32::MAX),
        }
    }
}

/// One list. It maps each subject to three permission bits, as in a mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl(Vec<(Whom, u32)>);

impl Acl {
    /// Sorts `rules` into a list.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a required entry is missing, or if a subject appears twice.
    pub fn new(mut rules: Vec<(Whom, u32)>) -> Result<Acl> {
        rules.sort_unstable();
        let is_sound = rules.is_sorted_by(|a, b| a.0 < b.0) && rules.iter().all(|(_, bits)| *bits <= 7);
        let acl = Acl(rules);
        let has_base = [Whom::Owner, Whom::OwningGroup, Whom::Others].iter().all(|whom| acl.bits(*whom).is_some());
        let has_mask = acl.is_minimal() || acl.bits(Whom::Mask).is_some();
        if is_sound && has_base && has_mask && acl.0.len() <= RULES_MAX { Ok(acl) } else { Err(malformed()) }
    }

    /// Returns the list that says the same as `mode`.
    pub fn of_mode(mode: u32) -> Acl {
        Acl(vec![(Whom::Owner, 0), (Whom::OwningGroup, 0), (Whom::Others, 0)]).with_mode(mode)
    }

    /// Decodes the value of an extended attribute.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if it is not a valid list.
    pub fn decode(mut value: &[u8]) -> Result<Acl> {
        if value.try_get_u32_le() != Ok(VERSION) || !value.len().is_multiple_of(8) {
            return Err(malformed());
        }
        let rule = |mut entry: &[u8]| {
            let tag = entry.get_u16_le();
            let bits = entry.get_u16_le();
            Ok((Whom::new(tag.into(), entry.get_u32_le())?, bits.into()))
        };
        Acl::new(value.chunks(8).map(rule).collect::<Result<_>>()?)
    }

    /// Encodes the list as the value of an extended attribute.
    pub fn encode(&self) -> Bytes {
        let mut value = VERSION.to_le_bytes().to_vec();
        for (whom, bits) in &self.0 {
            let (tag, id) = whom.numbers();
            value.put_u32_le(tag | bits << 16);
            value.put_u32_le(id);
        }
        value.into()
    }

    /// Returns the entries in order.
    pub fn rules(&self) -> &[(Whom, u32)] {
        &self.0
    }

    /// Returns the bits of one entry.
    pub fn bits(&self, of: Whom) -> Option<u32> {
        self.0.iter().find(|(whom, _)| *whom == of).map(|(_, bits)| *bits)
    }

    /// Returns whether a mode can say all that the list says.
    pub fn is_minimal(&self) -> bool {
        self.0.len() == 3
    }

    /// Returns the entries that a mode shows, each with its shift.
    fn classes(&self) -> [(Whom, u32); 3] {
        [(Whom::Owner, 6), (if self.is_minimal() { Whom::OwningGroup } else { Whom::Mask }, 3), (Whom::Others, 0)]
    }

    /// Returns the nine permission bits of a node with this list.
    pub fn mode(&self) -> u32 {
        self.classes().iter().map(|(whom, shift)| self.bits(*whom).unwrap_or(0) << shift).sum()
    }

    /// Returns the list after a `chmod` to `mode`.
    pub fn with_mode(mut self, mode: u32) -> Acl {
        for (class, shift) in self.classes() {
            for (_, bits) in self.0.iter_mut().filter(|(whom, _)| *whom == class) {
                *bits = mode >> shift & 7;
            }
        }
        self
    }
}

/// The lists of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Acls {
    /// The list that decides who may use the node, if it says more than the mode.
    pub access: Option<Acl>,
    /// The list that new entries inherit, if the node is a directory.
    pub default: Option<Acl>,
}

impl Acls {
    /// Drops an access list that says no more than the mode.
    pub fn new(access: Option<Acl>, default: Option<Acl>) -> Acls {
        Acls { access: access.filter(|acl| !acl.is_minimal()), default }
    }

    /// Picks the lists from the names and values of extended attributes.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if a list is malformed.
    pub fn among(xattrs: &[(Bytes, Bytes)]) -> Result<Acls> {
        let find = |wanted: &[u8]| {
            let found = xattrs.iter().find(|(name, _)| name == wanted).map(|(_, value)| Acl::decode(value));
            found.transpose().map_err(|e| Error::new(Kind::Corrupt, "cannot read a stored ACL").caused_by(e))
        };
        Ok(Acls::new(find(ACCESS)?, find(DEFAULT)?))
    }

    /// Returns the lists as the names and values of extended attributes.
    pub fn xattrs(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        let both = [(ACCESS, &self.access), (DEFAULT, &self.default)].into_iter();
        both.filter_map(|(name, acl)| Some((Bytes::from_static(name), acl.as_ref()?.encode())))
    }

    /// Returns the lists of a new entry of this directory, which gets `mode`.
    pub fn inherited(&self, mode: u32, is_dir: bool) -> Acls {
        let default = if is_dir { self.default.clone() } else { None };
        Acls::new(self.default.clone().map(|acl| acl.with_mode(mode)), default)
    }
}

/// Returns whether `name` is the extended attribute of a list.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

fn malformed() -> Error {
    Error::new(Kind::Invalid, "the access control list is malformed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chmod_changes_the_mask_and_not_the_group() {
        let rules = [(Whom::Others, 0), (Whom::User(7), 6), (Whom::Mask, 6), (Whom::Owner, 7), (Whom::OwningGroup, 4)];
        let acl = Acl::new(rules.into()).expect("a list");
        assert_eq!((acl.mode(), Acl::decode(&acl.encode()).ok().as_ref()), (0o760, Some(&acl)));
        let changed = acl.with_mode(0o511);
        assert_eq!((changed.mode(), changed.bits(Whom::OwningGroup)), (0o511, Some(4)));
        assert_eq!(Acl::of_mode(0o640).bits(Whom::OwningGroup), Some(4));
    }

    #[test]
    fn incomplete_lists_are_refused() {
        let base = Acl::of_mode(0o644).0;
        for extra in [&[(Whom::User(1), 4)][..], &[(Whom::Owner, 4), (Whom::Mask, 4)], &[(Whom::Mask, 8)]] {
            assert!(Acl::new([&base[..], extra].concat()).is_err(), "{extra:?}");
        }
        assert!(Acl::new(base[1..].into()).is_err());
    }

    #[test]
    fn fuzz_acls_and_packed_nodes() {
        let mut seed = VERSION.to_le_bytes().to_vec();
        for (tag, id) in [(1, !0), (2, 5), (4, !0), (16, !0), (32, !0)] {
            seed.extend([tag, 0, 6, 0].into_iter().chain(u32::to_le_bytes(id)));
        }
        assert!(Acl::decode(&seed).is_ok());
        efc_samples::fuzz(&[seed], |bytes| {
            _ = (Acl::decode(bytes), crate::packed::unpack(&mut &*bytes, b"x", &[b"y"]))
        });
    }
}
