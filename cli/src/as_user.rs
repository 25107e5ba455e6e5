//! Walks the files of a mount whose control socket this process may not use.
//!
//! The walk goes through the file system itself, so it sees what the user may see. Each file is
//! opened and then asked about (see [`efc_fuse::questions`]).

use crate::progress::Progress;
use efc_common::{Error, Result};
use efc_fuse::questions::{self, Question};
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The number of files that are open at a time.
const FILES_MAX: usize = 16;
/// The number of questions about one file at a time.
const QUESTIONS_MAX: usize = 4;
const QUEUE_FILES: usize = 1 << 14;

/// A file that the walk has found.
pub(crate) struct UserFile {
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) ranges: Arc<[Range<u64>]>,
}

/// Calls `found` for each file at or below `top`, and for each error, until it returns false.
/// It follows no link below `top`.
pub(crate) fn walk(top: &Path, found: &mut dyn FnMut(PathBuf, Result<u64>) -> bool) {
    let mut todo = vec![top.to_path_buf()];
    while let Some(path) = todo.pop() {
        let metadata = if path == top { fs_err::metadata(&path) } else { fs_err::symlink_metadata(&path) };
        let size = metadata.and_then(|metadata| {
            if metadata.is_dir() {
                for entry in fs_err::read_dir(&path)? {
                    todo.push(entry?.path());
                }
            }
            Ok(metadata.is_file().then_some(metadata.len()))
        });
        if size.map_err(Error::from).transpose().is_some_and(|size| !found(path, size)) {
            return;
        }
    }
}

/// Runs `visit` for each file at or below `paths`. Files and failures are counted in `progress`.
pub(crate) async fn each_file(
    paths: Vec<(PathBuf, Vec<Range<u64>>)>,
    progress: &Progress,
    visit: impl AsyncFn(&UserFile) -> Result<()>,
) {
    let (queue, mut queued) = mpsc::channel(QUEUE_FILES);
    // The runtime would wait for a blocking task at the exit, also after Ctrl-C.
    std::thread::spawn(move || {
        for (top, ranges) in paths {
            let ranges = Arc::<[_]>::from(ranges);
            walk(&top, &mut |path, size| queue.blocking_send((path, size, ranges.clone())).is_ok());
        }
    });
    let visit = async |(path, size, ranges): (PathBuf, Result<u64>, Arc<[Range<u64>]>)| {
        let shown = path.display().to_string();
        let visited = async {
            let size = size?;
            progress.found(&ranges, size);
            visit(&UserFile { path, size, ranges }).await
        };
        if let Err(e) = visited.await {
            progress.fail(&shown, &e);
        }
    };
    stream::poll_fn(|cx| queued.poll_recv(cx)).for_each_concurrent(FILES_MAX, visit).await;
    progress.all_found();
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}

impl UserFile {
    /// Opens the file, asks each of the `questions`, and passes it to `answered` with its answer.
    pub(crate) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        questions: impl Iterator<Item = Question>,
        answered: impl Fn(Question, T),
    ) -> Result<()> {
        let path = self.path.clone();
        let file: Arc<File> = blocking(move || questions::open(&path)).await?.into();
        let ask = async |question: Question| {
            let file = file.clone();
            let (question, answer) = blocking(move || questions::ask(&file, &question).map(|a| (question, a))).await?;
            answered(question, answer);
            Ok(())
        };
        stream::iter(questions.map(Ok)).try_for_each_concurrent(QUESTIONS_MAX, ask).await
    }
}
