//! Visits every name in a tree.

use crate::catalog::Catalog;
use bytes::Bytes;
use efc_common::node::{FileKind, Node};
use efc_common::own_names::is_own_name;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use futures::stream::{self, BoxStream, FuturesUnordered};
use std::time::Duration;

/// The settings for walking the trees of one source.
#[derive(Clone, Copy)]
pub struct Walker<'a> {
    /// Lists the directories.
    pub catalog: &'a Catalog,
    /// How old a listing from the workers may be.
    pub max_age: Duration,
    /// How many pages are requested at a time. A walk holds no more pages than that in memory.
    pub concurrency: usize,
}

/// A page that a walk has yet to request.
struct Unlisted {
    path: Vec<u8>,
    dir: Bytes,
    from: Option<Bytes>,
}

impl<'a> Walker<'a> {
    /// Streams `top` and everything below it, each with its path. The path of `top` is empty, and
    /// the others have the form `/a/b`.
    ///
    /// A directory that cannot be listed appears a second time, with the error, and the walk goes
    /// on. The walk follows no symbolic link, so it always ends.
    pub fn walk(self, top: Node) -> BoxStream<'a, (Vec<u8>, Result<Node>)> {
        self.walk_except(top, |_| false)
    }

    /// Like [`Walker::walk_except`], for a path that a user has named. It skips EFC's own names.
    /// A `top` that is a symbolic link is an error, because the user means what it leads to.
    pub fn walk_visible(
        self,
        top: Node,
        skipped: impl Fn(&[u8]) -> bool + Copy + Send + 'a,
    ) -> BoxStream<'a, (Vec<u8>, Result<Node>)> {
        if top.attr.kind == FileKind::Symlink {
            let e = Error::new(Kind::Invalid, "this is a symbolic link; name its target");
            return stream::iter([(Vec::new(), Err(e))]).boxed();
        }
        self.walk_except(top, move |path| path.rsplit(|b| *b == b'/').next().is_some_and(is_own_name) || skipped(path))
    }

    /// Like [`Walker::walk`], but neither reports nor enters the paths that are `skipped`.
    pub fn walk_except(
        self,
        top: Node,
        skipped: impl Fn(&[u8]) -> bool + Copy + Send + 'a,
    ) -> BoxStream<'a, (Vec<u8>, Result<Node>)> {
        let first = |path: &[u8], node: &Node| {
            let unlisted = || Unlisted { path: path.into(), dir: node.locator.clone(), from: None };
            (node.attr.kind == FileKind::Directory).then(unlisted)
        };
        let list = move |page: Unlisted| async move {
            (self.catalog.page(&page.dir, page.from.clone(), self.max_age).await, page)
        };
        let start = (Vec::from_iter(first(b"", &top)), FuturesUnordered::new());
        let pages = stream::unfold(start, move |(mut todo, mut listings)| async move {
            while listings.len() < self.concurrency
                && let Some(page) = todo.pop()
            {
                listings.push(list(page));
            }
            let (page, Unlisted { path, dir, .. }) = listings.next().await?;
            let found = match page {
                Err(e) => vec![(path, Err(e))],
                Ok(page) => {
                    let named = page.entries.into_iter().map(|e| ([&path[..], b"/", &e.name].concat(), e.node));
                    let named = Vec::from_iter(named.filter(|(path, _)| !skipped(path)));
                    todo.extend(named.iter().rev().filter_map(|(path, node)| first(path, node)));
                    // A cursor can expire, so the rest of this directory comes first.
                    todo.extend(page.next.map(|next| Unlisted { path, dir, from: Some(next) }));
                    named.into_iter().map(|(path, node)| (path, Ok(node))).collect()
                }
            };
            Some((stream::iter(found), (todo, listings)))
        });
        stream::iter([(Vec::new(), Ok(top))]).chain(pages.flatten()).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::source::{SecretRef, SourceSpec};
    use std::fs;

    #[tokio::test]
    async fn a_walk_reports_each_name_once_and_goes_on_after_an_error() {
        let dir = tempfile::tempdir().expect("a directory");
        for path in ["a/b", "gone", "skipped/c"] {
            fs::create_dir_all(dir.path().join(path)).expect("mkdir");
        }
        // These names need several pages.
        let mut expected = Vec::from_iter((0..2500).map(|n| format!("/a/b/{n}")));
        expected.iter().for_each(|path| fs::write(dir.path().join(&path[1..]), "").expect("write"));
        std::os::unix::fs::symlink("..", dir.path().join("a/up")).expect("symlink");
        expected.extend(["", "/a", "/a/b", "/a/up", "/gone"].map(String::from));
        expected.sort();

        let url = format!("file://{}", dir.path().display());
        let spec = SourceSpec::parse(&url, Default::default(), SecretRef::Env).expect("a source");
        let backend = efc_backend::connect(&spec, None).await.expect("connect");
        let catalog = Catalog::at_origin(backend.clone());
        let walker = Walker { catalog: &catalog, max_age: Duration::ZERO, concurrency: 2 };
        let mut names = walker.walk_except(backend.root().await.expect("the root"), |path| path == b"/skipped");
        let mut found = Vec::new();
        let mut failed = Vec::new();
        while let Some((path, node)) = names.next().await {
            let path = String::from_utf8(path).expect("UTF-8");
            match node {
                Ok(_) if path == "/gone" => fs::remove_dir(dir.path().join("gone")).expect("rmdir"),
                Ok(_) => {}
                Err(e) => {
                    failed.push((path, e.kind()));
                    continue;
                }
            }
            found.push(path);
        }
        found.sort();
        assert_eq!(found, expected);
        assert_eq!(failed, [("/gone".into(), Kind::NotFound)]);
    }
}
