//! Keeps the shared caches from giving a user what an NFS server would refuse (decision 0037).
//!
//! The kernel checks modes and ACLs, but it lets root do everything, and it does not know how the
//! server maps users. A read that the mode grants to everybody needs no further check. For anything
//! else we ask the server, once for each user and each combination of owner, group and mode. A
//! refusal is never cached.
//!
//! A capability such as `CAP_DAC_READ_SEARCH` makes its holder like root. The kernel's cache of
//! names serves all users, so it gets no files below a directory that is closed to some.
//!
//! Options such as `fs_group` hide the real modes and ACLs from the kernel. Its checks then prove
//! nothing, so we treat every user like root, and ask about each node and each directory above it.

use crate::inodes::{Inode, InodeSnapshot};
use crate::{Config, Origin};
use efc_backend::tree::{NewKind, NewNode};
use efc_backend::{DynBackend, Right};
use efc_common::identity::rights;
use efc_common::node::{Attr, FileKind, HIDDEN_PREFIX};
use efc_common::user::{Actor, User};
use efc_common::{Error, Kind, Result};
use moka::sync::Cache;
use std::sync::Arc;
use std::time::Duration;

/// How long the server's consent is remembered.
const CONSENT_TTL: Duration = Duration::from_secs(60);
const MIRROR_PATIENCE: Duration = Duration::from_secs(3);
const CONSENTS_MAX: u64 = 4096;

/// The [`rights`] of a node.
type Class = [Option<u32>; 3];

/// Returns whether the mode gives a right to everybody.
pub(crate) fn is_public(attr: &Attr, right: Right) -> bool {
    let bits = match right {
        Right::Read => 0o444,
        Right::Search => 0o111,
        // The export may be read-only.
        Right::Write => return false,
    };
    attr.mode.is_none_or(|mode| mode & bits == bits)
}

/// Returns `dir` and the directories above it.
fn upwards(dir: Option<Arc<Inode>>) -> impl Iterator<Item = Arc<InodeSnapshot>> {
    std::iter::successors(dir, |dir| Some(dir.dentry()?.parent)).map(|dir| dir.current())
}

fn refusal() -> Error {
    Error::new(Kind::PermissionDenied, "the source refuses this user")
}

/// What one source allows its users.
pub struct Users {
    backend: DynBackend,
    acts_for_callers: bool,
    /// Whether the origin refuses this process nothing.
    trusts_root: bool,
    pub(crate) checks_permissions: bool,
    keeps_permissions: bool,
    consents: Cache<(User, Class, FileKind, u64, Right), ()>,
    /// For each class of files, the last user who was allowed to read one.
    readers: Cache<Class, Actor>,
}

impl Users {
    /// Returns the rules of an origin that does not check users.
    pub(crate) fn unchecked(backend: DynBackend) -> Users {
        let consents = Cache::builder().max_capacity(CONSENTS_MAX).time_to_live(CONSENT_TTL).build();
        let readers = Cache::new(CONSENTS_MAX);
        let checks_permissions = true;
        let keeps_permissions = true;
        Users {
            backend,
            acts_for_callers: false,
            trusts_root: true,
            checks_permissions,
            keeps_permissions,
            consents,
            readers,
        }
    }

    /// Finds out how `origin` treats this process. `backend` reads it.
    ///
    /// # Errors
    /// Fails if the origin does not respond.
    pub(crate) async fn of(config: &Config, origin: &Origin, backend: DynBackend) -> Result<Users> {
        let checks_permissions = config.checks_permissions;
        let keeps_permissions = config.keeps_permissions();
        let users = Users { checks_permissions, keeps_permissions, ..Users::unchecked(backend.clone()) };
        if origin.spec.kind.is_local() && User::own().uid != 0 {
            // An index does not show the directories above its top. A mirror needs no source.
            if matches!(backend.allows(&origin.root.locator, Right::Search).await, Ok(false)) {
                return Err(refusal().with("source", origin.spec.url()));
            }
            return Ok(Users { trusts_root: keeps_permissions, ..users });
        }
        if !backend.capabilities().checks_users {
            return Ok(users);
        }
        let asking = trusts_root(origin, config.read_write);
        let trusts_root = match origin.spec.mirror.is_some() && backend.capabilities().is_index {
            _ if User::own().uid != 0 => false,
            // A mirrored snapshot needs the server only for files that are not public.
            true => matches!(tokio::time::timeout(MIRROR_PATIENCE, asking).await, Ok(Ok(true))),
            false => asking.await?,
        };
        // Options such as `uid` open the files to users whom the server would refuse.
        let acts_for_callers = keeps_permissions || config.read_write && !trusts_root;
        Ok(Users { acts_for_callers, trusts_root, ..users })
    }

    /// Returns whether calls should run as the [`Actor`] who has caused them.
    pub fn acts_for_callers(&self) -> bool {
        self.acts_for_callers
    }

    /// Returns whether the origin may refuse this process something. Every open then needs a check.
    pub fn may_refuse(&self) -> bool {
        !self.trusts_root
    }

    /// Returns whether a call may fail unless it runs as its user.
    pub fn limits_root(&self) -> bool {
        self.acts_for_callers && self.may_refuse()
    }

    /// See [`Config::keeps_permissions`].
    pub fn keeps_permissions(&self) -> bool {
        self.keeps_permissions
    }

    /// Returns whether no mode or ACL restricts this process, unless the origin says so.
    pub(crate) fn ignores_modes(&self) -> bool {
        !self.checks_permissions || User::own().uid == 0
    }

    /// Returns whether the files are those of a server that checks each call. A snapshot's files
    /// may have other permissions there by now.
    pub(crate) fn has_server(&self) -> bool {
        let can = self.backend.capabilities();
        can.checks_users && !can.is_index
    }

    /// Returns whether the kernel would show the names in `dir` to a user whom the origin refuses.
    pub(crate) fn guards_names(&self, dir: &Arc<Inode>) -> bool {
        self.is_closed(Some(dir.clone()))
    }

    /// Checks that the current actor may look up names in `dir`.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`], or the origin's error.
    pub(crate) async fn check_lookup(&self, dir: &Inode) -> Result<()> {
        if self.is_checked_by_kernel() { Ok(()) } else { self.check(dir, Right::Search).await }
    }

    /// Returns whether the origin may keep a user from entering `dir`.
    fn is_closed(&self, dir: Option<Arc<Inode>>) -> bool {
        self.may_refuse() && upwards(dir).any(|dir| !is_public(&dir.attr, Right::Search))
    }

    fn asks(&self) -> bool {
        self.acts_for_callers || self.may_refuse()
    }

    /// Returns whether the kernel has applied the origin's modes and ACLs to the current actor.
    fn is_checked_by_kernel(&self) -> bool {
        self.keeps_permissions && !Actor::current().overrides_modes()
    }

    /// Returns whether the server lets the current actor do everything.
    pub(crate) fn is_privileged(&self) -> bool {
        self.trusts_root && Actor::current().ids().uid == 0
    }

    /// Returns for whom to do what no user has asked for, such as hiding an open file.
    pub(crate) fn housekeeper(&self) -> Actor {
        if self.limits_root() { Actor::kept() } else { Actor::default() }
    }

    /// Returns whether [`Users::check`] has anything to check.
    pub(crate) fn needs_check(&self, inode: &Inode, right: Right) -> bool {
        self.asks() && (!is_public(&inode.current().attr, right) || self.is_closed(inode.dentry().map(|d| d.parent)))
    }

    /// Checks that the current actor may open `inode` for a right. Its reads then run as that user.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`], or the origin's error.
    pub(crate) async fn check(&self, inode: &Inode, right: Right) -> Result<()> {
        if !self.needs_check(inode, right) {
            return Ok(());
        }
        if !self.allows(&inode.current(), right).await? {
            return Err(refusal());
        }
        self.check_path(inode).await?;
        if right == Right::Read {
            self.note_reader(inode, Actor::current());
        }
        Ok(())
    }

    /// Checks that the current actor may reach `inode` by one of its names. The kernel has cached
    /// the path, and lets the actor pass without asking.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`], or the origin's error.
    pub(crate) async fn check_path(&self, inode: &Inode) -> Result<()> {
        if !self.may_refuse() || self.is_checked_by_kernel() {
            return Ok(());
        }
        let mut outcome = Ok(());
        'names: for name in inode.dentries() {
            for dir in upwards(Some(name.parent)) {
                if !self.allows(&dir, Right::Search).await? {
                    outcome = Err(refusal());
                    continue 'names;
                }
            }
            return Ok(());
        }
        outcome
    }

    /// Returns whether the server gives the current actor a right.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub(crate) async fn allows(&self, node: &InodeSnapshot, right: Right) -> Result<bool> {
        if !self.asks() || is_public(&node.attr, right) || self.is_privileged() {
            return Ok(true);
        }
        // No ACL changes the owner's rights, so a rootless container need not ask for each file.
        let is_owner = node.attr.uid.is_some_and(|uid| uid != 0 && uid == Actor::current().ids().uid);
        self.ask(node, right, self.keeps_permissions && is_owner || self.is_checked_by_kernel()).await
    }

    /// Returns whether the server gives the current actor a right that the node's mode denies. It
    /// may map the actor to another user.
    ///
    /// # Errors
    /// Returns the origin's error.
    pub(crate) async fn overrules(&self, node: &InodeSnapshot, right: Right) -> Result<bool> {
        Ok(self.has_server() && self.ask(node, right, false).await?)
    }

    /// A consent may hold for the node's whole class only if the ACL of each node `is_checked`.
    async fn ask(&self, node: &InodeSnapshot, right: Right, is_checked: bool) -> Result<bool> {
        let actor = Actor::current();
        let user = actor.ids();
        let attr = &node.attr;
        let key = (user.clone(), rights(attr), attr.kind, if is_checked { 0 } else { attr.fileid }, right);
        let is_known = self.consents.contains_key(&key);
        let is_allowed = is_known || self.backend.allows(&node.locator, right).await?;
        if is_allowed && !is_known {
            self.consents.insert(key, ());
        }
        Ok(is_allowed)
    }

    /// Returns whether a file can be read only on behalf of a user.
    pub(crate) fn is_private(&self, attr: &Attr) -> bool {
        self.limits_root() && !is_public(attr, Right::Read)
    }

    /// Records that `actor` has a file open for reading.
    pub(crate) fn note_reader(&self, inode: &Inode, actor: Actor) {
        let attr = &inode.current().attr;
        if self.limits_root() && inode.dir.is_none() && actor.user().is_some() {
            if self.is_private(attr) {
                self.readers.insert(rights(attr), actor.clone());
            }
            *inode.active().reader.lock() = Some(actor);
        }
    }

    /// Returns for whom the workers should read a file. A prefetch has no `inode`.
    pub(crate) fn reader(&self, attr: &Attr, inode: Option<&Inode>) -> Actor {
        if !self.is_private(attr) {
            return Actor::default();
        }
        let own = inode.and_then(|inode| inode.active().reader.lock().clone());
        own.or_else(|| self.readers.get(&rights(attr))).unwrap_or_default()
    }
}

impl Config {
    /// Returns whether the kernel enforces the origin's own owners and modes.
    pub fn keeps_permissions(&self) -> bool {
        self.checks_permissions && self.ownership.has_no_overrides()
    }
}

/// Returns whether the server lets root do everything. No call tells that, so we see whether root
/// may change the top directory. If that could be the right of whomever root is mapped to, a
/// read-write mount sees who gets a file that it creates.
async fn trusts_root(origin: &Origin, may_write: bool) -> Result<bool> {
    let root = &origin.root;
    let may_change = origin.backend.allows(&root.locator, Right::Write).await?;
    if !may_change || root.attr.uid == Some(0) && root.attr.mode.is_some_and(|mode| mode & 0o022 == 0) {
        return Ok(may_change);
    }
    if !may_write {
        return Ok(false);
    }
    let Some(tree) = &origin.tree else { return Ok(false) };
    let name = [HIDDEN_PREFIX, format!("probe-{:016x}", rand::random::<u64>()).as_bytes()].concat();
    let new = NewNode { kind: NewKind::File, mode: 0o600, uid: 0, gid: User::own().gid };
    // A full disk must not keep the mount from starting.
    let Ok(made) = tree.create(&root.locator, &name, &new).await else { return Ok(false) };
    tree.remove(&root.locator, &name, false).await.map(|()| made.attr.uid == Some(0))
}
