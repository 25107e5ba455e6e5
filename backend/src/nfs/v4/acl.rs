//! Maps between POSIX ACLs and those of NFSv4 (RFC 8881 section 6), after
//! draft-ietf-nfsv4-acl-mapping.
//!
//! An NFSv4 list allows and denies single rights, and the first entry that mentions a right
//! decides. A server that stores POSIX ACLs maps them in the same way, so nothing is lost there
//! except for the bits that the mask hides. Richer lists are approximated. Entries for names that
//! have no id on this host are left out.

use super::owners::{Ids, Names, Table};
use crate::nfs::xdr::{Encoder, Reader, garbled};
use efc_common::Result;
use efc_common::acl::{Acl, Acls, RULES_MAX, Whom};
use std::collections::BTreeSet;

const ALLOW: u32 = 0;
const DENY: u32 = 1;
/// FILE_INHERIT and DIRECTORY_INHERIT.
const INHERITED: u32 = 3;
const INHERIT_ONLY: u32 = 8;
const IS_GROUP: u32 = 0x40;
/// For each bit of a mode, the right that stands for it and all rights that it grants.
const RIGHTS: [(u32, u32, u32); 3] = [(4, 1, 1), (2, 2, 0x46), (1, 0x20, 0x20)];
/// READ_ATTRIBUTES, READ_ACL and SYNCHRONIZE.
const OF_EVERYBODY: u32 = 0x12_0080;
/// WRITE_ATTRIBUTES and WRITE_ACL.
const OF_OWNER: u32 = 0x4_0100;
const SPECIAL: [(Whom, &str); 3] =
    [(Whom::Owner, "OWNER@"), (Whom::OwningGroup, "GROUP@"), (Whom::Others, "EVERYONE@")];

struct Ace {
    kind: u32,
    flags: u32,
    rights: u32,
    whom: Whom,
}

/// Decodes the attribute `acl`. Also returns whether no entry was left out.
pub(super) fn decode(r: &mut Reader, ids: &Ids) -> Result<(Acls, bool)> {
    let count = r.u32()? as usize;
    let mut aces = Vec::new();
    if count > 4 * RULES_MAX {
        return Err(garbled("an ACL is too long"));
    }
    for _ in 0..count {
        let kind = r.u32()?;
        let flags = r.u32()?;
        let rights = r.u32()?;
        let name = r.opaque(usize::MAX)?;
        let named = || match flags & IS_GROUP {
            0 => ids.of(Table::Users, &name).map(Whom::User),
            _ => ids.of(Table::Groups, &name).map(Whom::Group),
        };
        let whom = SPECIAL.iter().find(|(_, text)| name == text.as_bytes()).map(|(whom, _)| *whom).or_else(named);
        if kind <= DENY
            && let Some(whom) = whom
        {
            aces.push(Ace { kind, flags, rights, whom });
        }
    }
    let own = Vec::from_iter(aces.iter().filter(|ace| ace.flags & INHERIT_ONLY == 0));
    let inherited = Vec::from_iter(aces.iter().filter(|ace| ace.flags & INHERITED != 0));
    // A list that does not speak of the owner cannot decide the mode of a new file.
    let has_default = inherited.iter().any(|ace| ace.whom == Whom::Owner);
    let default = has_default.then(|| evaluate(&inherited)).transpose()?;
    Ok((Acls::new(Some(evaluate(&own)?), default), aces.len() == count && (has_default || inherited.is_empty())))
}

fn evaluate(aces: &[&Ace]) -> Result<Acl> {
    let bits = |whom: Whom| -> u32 {
        let applying = || aces.iter().filter(move |ace| [whom, Whom::Others].contains(&ace.whom));
        let allows = |right: u32| applying().find(|ace| ace.rights & right != 0).is_some_and(|ace| ace.kind == ALLOW);
        RIGHTS.iter().filter(|(_, right, _)| allows(*right)).map(|(bit, ..)| bit).sum()
    };
    let all: BTreeSet<Whom> = aces.iter().map(|ace| ace.whom).chain(SPECIAL.map(|(whom, _)| whom)).collect();
    let mut rules = Vec::from_iter(all.into_iter().map(|whom| (whom, bits(whom))));
    if rules.len() > SPECIAL.len() {
        rules.push((Whom::Mask, rules[1..rules.len() - 1].iter().fold(0, |mask, (_, bits)| mask | bits)));
    }
    Acl::new(rules).map_err(|_| garbled("an ACL is too long"))
}

fn id_of(whom: Whom) -> Option<(Table, u32)> {
    match whom {
        Whom::User(id) => Some((Table::Users, id)),
        Whom::Group(id) => Some((Table::Groups, id)),
        _ => None,
    }
}

/// Returns the users and groups that the lists name.
pub(super) fn ids_in(access: &Acl, default: Option<&Acl>) -> Vec<(Table, u32)> {
    default.into_iter().chain([access]).flat_map(Acl::rules).filter_map(|(whom, _)| id_of(*whom)).collect()
}

/// Encodes the attribute `acl`.
pub(super) fn encode(w: &mut Encoder, access: &Acl, default: Option<&Acl>, names: &Names) {
    let inherited = default.map_or(Vec::new(), |acl| aces_of(acl, INHERITED | INHERIT_ONLY));
    let all = Vec::from_iter(aces_of(access, 0).into_iter().chain(inherited));
    w.words(&[all.len() as u32]);
    for Ace { kind, flags, rights, whom } in all {
        let special = SPECIAL.iter().find(|(special, _)| *special == whom).map(|(_, text)| text.to_string());
        let flags = flags | if matches!(whom, Whom::Group(_)) { IS_GROUP } else { 0 };
        let name = id_of(whom).map(|(table, id)| names.of(table, id)).or(special);
        w.words(&[kind, flags, rights]).opaque(name.unwrap_or_default().as_bytes());
    }
}

fn aces_of(acl: &Acl, flags: u32) -> Vec<Ace> {
    let rights = |bits: u32| RIGHTS.iter().filter(|(bit, ..)| bits & bit != 0).map(|(.., all)| all).sum::<u32>();
    let mut aces = Vec::new();
    let mut of_groups = Vec::new();
    let mask = acl.bits(Whom::Mask).unwrap_or(7);
    for &(whom, bits) in acl.rules() {
        let bits = if matches!(whom, Whom::Owner | Whom::Others) { bits } else { bits & mask };
        let more = if whom == Whom::Owner { OF_EVERYBODY | OF_OWNER } else { OF_EVERYBODY };
        let allowed = Ace { kind: ALLOW, flags, rights: rights(bits) | more, whom };
        let denied = (bits != 7).then(|| Ace { kind: DENY, flags, rights: rights(!bits), whom });
        match whom {
            Whom::Owner | Whom::User(_) => aces.extend([allowed].into_iter().chain(denied)),
            // A user has the rights of all of their groups, so those are denied only afterwards.
            Whom::OwningGroup | Whom::Group(_) => {
                aces.push(allowed);
                of_groups.extend(denied);
            }
            Whom::Mask => {}
            Whom::Others => aces.extend(of_groups.drain(..).chain([allowed])),
        }
    }
    aces
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_posix_list_survives_the_mapping(bits in proptest::array::uniform5(0u32..8), mode in 0u32..0o1000) {
            let all = [Whom::Owner, Whom::User(5), Whom::OwningGroup, Whom::Group(5), Whom::Others];
            let mask = (Whom::Mask, bits[1] | bits[2] | bits[3]);
            let acl = Acl::new(all.into_iter().zip(bits).chain([mask]).collect()).expect("a list");
            let mut w = Encoder::default();
            encode(&mut w, &acl, Some(&Acl::of_mode(mode)), &Names::default());
            let back = decode(&mut Reader(w.0.into()), &Ids::default()).expect("two lists");
            prop_assert_eq!(back, (Acls::new(Some(acl), Some(Acl::of_mode(mode))), true));
        }
    }
}
