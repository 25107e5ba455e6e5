//! Looks up the files of an announcement, with the permissions of its caller (decision 0053).
//!
//! The kernel checks none of these paths, so this walks them as it would. No path leaves the
//! directory of the handle, which may be all of the source that a container can see.

use super::Vfs;
use super::answer::{Answer, Held};
use super::leases::freshness::RequestGuards;
use crate::Caller;
use crate::inodes::Inode;
use crate::read::announced::AnnouncedFile;
use crate::waits::Call;
use bytes::Bytes;
use efc_backend::Right;
use efc_common::fair::CallerId;
use efc_common::node::FileKind;
use efc_common::read_list::parse_line;
use efc_common::user::{Actor, User};
use efc_common::{Error, Kind, Result};
use futures::{FutureExt, StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;

/// The number of paths that are looked up at a time.
const LOOKUPS: usize = 192;
/// The number of symbolic links that one path may pass.
const LINKS_MAX: usize = 8;
/// The number of names that one path may have, with those in its links. Two bytes of a list could
/// otherwise cost ten thousand lookups.
const STEPS_MAX: usize = 128;

/// Who makes an announcement.
#[derive(Debug, Clone)]
pub struct Announcer {
    /// The ids, as they appear on the mount.
    pub user: User,
    /// Whether `user` has all of the caller's groups. A sidecar cannot see them.
    pub has_groups: bool,
    /// Whether the kernel lets the caller pass where modes forbid it.
    pub overrides_modes: bool,
}

/// The nodes that one walk has looked up. Dropping this forgets them.
struct LookedUp<'a>(&'a Vfs, Vec<u64>);

impl Drop for LookedUp<'_> {
    fn drop(&mut self) {
        for node in self.1.iter().rev() {
            self.0.forget(*node, 1);
        }
    }
}

fn parse(list: &Bytes) -> Result<Vec<(Bytes, Range<u64>)>> {
    let parse = |line: &[u8]| {
        let (path, range) = parse_line(line.strip_suffix(b"\n").unwrap_or(line))?;
        let stays_inside = !path.starts_with(b"/") && path.split(|byte| *byte == b'/').all(|name| name != b"..");
        let outside = || Error::new(Kind::Invalid, "an announced path must be below the directory");
        stays_inside.then(|| (list.slice_ref(path), range)).ok_or_else(outside)
    };
    let mut items = Vec::<(Bytes, Range<u64>)>::new();
    for line in list.split_inclusive(|byte| *byte == b'\n') {
        let (path, range) = parse(line)?;
        // Ranges that follow each other need only one request.
        match items.last_mut().filter(|(last, before)| *last == path && before.end == range.start) {
            Some((_, before)) => before.end = range.end,
            None => items.push((path, range)),
        }
    }
    Ok(items)
}

/// Announcements.
impl Vfs {
    /// Announces that the caller will read what the [read list](efc_common::read_list) names below
    /// the directory `node`, after all that the handle `fh` has announced. The announcement ends
    /// with the handle. Paths that the caller cannot read are skipped.
    ///
    /// This waits until the handle's previous list has been looked up. It fails with
    /// [`Kind::Invalid`] if the list is malformed, and with [`Kind::ValueTooLarge`] if too many
    /// items are unread. No line of the list counts then.
    pub fn announce(&self, (by, mut who): (&Caller, Announcer), node: u64, fh: u64, list: Bytes) -> Answer<()> {
        let vfs = self.clone();
        let thread = by.pid;
        self.shared.with_inode(node, |dir| {
            let items = match parse(&list) {
                _ if dir.dir.is_none() => return Answer::failed(Error::new(Kind::NotADirectory, "not a directory")),
                Ok(items) if items.is_empty() => return Answer::unguarded(()),
                Ok(items) => items,
                Err(e) => return Answer::failed(e),
            };
            // The handle is open now, but its caller could be killed during any wait.
            let announcement = self.shared.reads.announcements.of(fh, thread, who.user.uid);
            Answer::later(&self.shared, Some(Call::new("announce", node)), |s| async move {
                let announcement = announcement?;
                if let Some(volume) = s.quota.volume_with_io_limits(&dir) {
                    volume.throttle(0).await;
                }
                if !who.has_groups && !vfs.mode_grants(node, &who.user, Right::Read).await? {
                    // The kernel has let the caller open the directory.
                    who.user.groups.push(vfs.getattr(node).await?.attr.gid);
                }
                let mut turn = announcement.turn.clone().lock_owned().await;
                *turn = Some(s.reads.announcements.make_room(&announcement, items.len()).await?);
                s.tasks.clone().spawn(Actor::kept().run(async move {
                    let user = CallerId::of(who.user.uid);
                    let find = |(path, range): (Bytes, _)| {
                        let walk = vfs.find_readable(&dir, path, &who);
                        s.reads.announcements.lookups.take(user, 1).then(|permit| async {
                            let file = walk.await;
                            drop(permit);
                            (file, range)
                        })
                    };
                    let mut found = stream::iter(items).map(find).buffered(LOOKUPS).boxed();
                    while let Some((file, range)) = found.next().await
                        && !announcement.is_closed()
                    {
                        s.reads.announcements.add(&announcement, file, range);
                    }
                    drop(turn);
                }));
                Ok(Held::new((), RequestGuards::none()))
            })
        })
    }

    /// Returns the file at `path` below `top`, if `who` may read it and it can be loaded ahead. The
    /// program's own call will report any error.
    async fn find_readable(&self, top: &Arc<Inode>, path: Bytes, who: &Announcer) -> Option<AnnouncedFile> {
        let names = |path: &Bytes| Vec::from_iter(path.rsplit(|byte| *byte == b'/').map(|name| path.slice_ref(name)));
        let s = &self.shared;
        let mut looked_up = LookedUp(self, Vec::new());
        let mut links = 0;
        let mut left = names(&path);
        let mut trail = vec![top.clone()];
        let mut steps = 0;
        while let Some(name) = left.pop() {
            steps += 1;
            if steps + left.len() > STEPS_MAX {
                return None;
            }
            // A walk through cached names never waits, and would keep other requests off its
            // thread.
            tokio::task::coop::consume_budget().await;
            let dir = trail.last().filter(|dir| dir.dir.is_some())?.clone();
            self.permit_announcer(&dir, who, Right::Search).await?;
            match &name[..] {
                b"" | b"." => {}
                b".." => drop(trail.pop()),
                name => {
                    let node = self.lookup(dir.id, name).by(Actor::current).held().await.ok()?.value.node;
                    looked_up.1.extend(Some(node).filter(|node| *node != 0));
                    let inode = s.inode(node).ok()?;
                    if inode.kind != FileKind::Symlink {
                        trail.push(inode);
                        continue;
                    }
                    let target = self.readlink(node).by(Actor::current).held().await.ok()?.value;
                    links += 1;
                    left.extend((links <= LINKS_MAX && !target.starts_with(b"/")).then(|| names(&target))?);
                }
            }
        }
        let inode = trail.last().filter(|inode| s.reads.prefetcher.is_stable(&inode.current().node()))?;
        self.permit_announcer(inode, who, Right::Read).await?;
        Some(AnnouncedFile { node: inode.id, file: s.source.file(inode), volume: s.quota.volume_with_io_limits(inode) })
    }

    async fn permit_announcer(&self, inode: &Inode, who: &Announcer, right: Right) -> Option<()> {
        let users = self.shared.source.users();
        let ignores_modes = who.overrides_modes || !users.checks_permissions;
        let by_mode = ignores_modes || self.mode_grants(inode.id, &who.user, right).await.ok()?;
        (by_mode && users.check(inode, right).await.is_ok()).then_some(())
    }
}
