//! The user on whose behalf a task calls an origin.
//!
//! An NFS server checks each call against the ids that it carries. Those calls start many layers
//! below the operation that knows the user, so the user travels as a task-local value. Finding out
//! who made a request can be costly, and most requests never reach the server. It is therefore put
//! off until somebody asks.

use crate::node::Attr;
use std::sync::{Arc, LazyLock};

/// The most supplementary groups that AUTH_SYS can carry (RFC 5531 appendix A).
pub const GROUPS_MAX: usize = 16;

/// The ids of a process.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The supplementary groups. An origin gets only the first [`GROUPS_MAX`].
    pub groups: Vec<u32>,
}

impl User {
    /// Returns the ids of this process.
    pub fn own() -> &'static User {
        static OWN: LazyLock<User> = LazyLock::new(|| User {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            groups: rustix::process::getgroups().unwrap_or_default().into_iter().map(|g| g.as_raw()).collect(),
        });
        &OWN
    }
}

type Lazy<T> = LazyLock<T, Box<dyn FnOnce() -> T + Send>>;

#[derive(Debug)]
struct LazyUser {
    user: Lazy<Option<User>>,
    is_capable: Lazy<bool>,
}

tokio::task_local! {
    static CURRENT: Actor;
}

/// Whoever a task acts for. The default is this process itself.
#[derive(Debug, Clone, Default)]
pub struct Actor(Option<Arc<LazyUser>>);

impl Actor {
    /// Returns the actor that `find` will name, or this process if it returns `None`.
    /// `is_capable` tells whether a capability lets it pass the kernel's checks of modes.
    pub fn lazy(
        find: impl FnOnce() -> Option<User> + Send + 'static,
        is_capable: impl FnOnce() -> bool + Send + 'static,
    ) -> Actor {
        let user: Lazy<Option<User>> = LazyLock::new(Box::new(find));
        let is_capable: Lazy<bool> = LazyLock::new(Box::new(is_capable));
        Actor(Some(Arc::new(LazyUser { user, is_capable })))
    }

    /// Returns the owner of a file, whom a server admits even if it maps this process to nobody.
    pub fn owning(attr: &Attr) -> Actor {
        attr.uid.zip(attr.gid).map(|(uid, gid)| User { uid, gid, groups: Vec::new() }).into()
    }

    /// Returns the actor of the running task.
    pub fn current() -> Actor {
        CURRENT.try_with(Actor::clone).unwrap_or_default()
    }

    /// Like [`Actor::current`], for work that outlasts the request. Its caller may be gone by then,
    /// so this finds the user now.
    pub fn kept() -> Actor {
        let actor = Actor::current();
        actor.user();
        actor
    }

    /// Returns the user, or `None` for this process.
    pub fn user(&self) -> Option<&User> {
        LazyLock::force(&self.0.as_deref()?.user).as_ref()
    }

    /// Returns whether the kernel may let this actor pass where modes and ACLs forbid it.
    pub fn overrides_modes(&self) -> bool {
        self.ids().uid == 0 || self.0.as_deref().is_some_and(|lazy| *lazy.is_capable)
    }

    /// Returns the ids that the origin sees.
    pub fn ids(&self) -> &User {
        self.user().unwrap_or_else(|| User::own())
    }

    /// Runs `work` on behalf of this actor.
    pub fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }
}

impl From<Option<User>> for Actor {
    fn from(user: Option<User>) -> Actor {
        user.map_or_else(Actor::default, |user| Actor::lazy(|| Some(user), || false))
    }
}
