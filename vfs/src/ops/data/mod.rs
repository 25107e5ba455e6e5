//! Opens, reads, writes, flushes and locks files.

pub(super) mod authors;
pub(super) mod drafts;
pub(super) mod io;
pub(super) mod locks;
pub(super) mod modes;
mod moved;
mod nas_locks;
pub(crate) mod open;
pub(super) mod pages;
pub(super) mod passthrough;
mod proof;
mod reader_locks;
pub(super) mod reads;
pub(super) mod server_locks;
pub(super) mod set_id;
mod snapshots;
pub(super) mod uploads;
pub(super) mod versions;
mod writers;
