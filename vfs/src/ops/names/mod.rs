//! Creates, removes and renames entries, and changes their attributes.

pub(super) mod change;
pub(super) mod change_leases;
pub(super) mod defer;
mod direct;
pub(super) mod kinds;
mod links;
mod locked;
pub(super) mod moves;
pub(super) mod quota;
pub(super) mod removed;
pub(super) mod reserved;
pub(super) mod set_attr;
