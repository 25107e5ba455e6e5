//! A directory that the mounts rename back and forth, while they write the files in it.

use super::{ModelMount, World, any_mode, key_of};
use crate::chance::{event, moment, pause};
use crate::store::key_in;
use bytes::Bytes;
use efc_common::{Kind, Result};
use futures::future::join_all;
use std::collections::BTreeMap;

const MOVES: usize = 2;
const NAMES: [&str; 3] = ["a", "b", "c"];

/// The content of each file in the directory.
type FolderFiles = BTreeMap<&'static str, Bytes>;

impl World {
    pub(super) async fn play_folder(&self) {
        let (mut from, mut to, mut files) = ("p", "q", FolderFiles::from([(NAMES[0], self.new_data())]));
        self.add_directory(from, (NAMES[0], files[NAMES[0]].clone())).await;
        for _ in 0..MOVES {
            let (mover, begun) = (self.any_writer(), moment());
            if let Err(e) = self.move_folder(mover, (from, to), &mut files).await {
                return self.excuse(mover, &[("", from), ("", to)], begun, &e);
            }
            self.await_write_back(mover).await;
            let expected = files.iter().map(|(name, data)| (key_of((to, name)), data.clone()));
            assert_eq!(self.stored_files(&[from, to]), Vec::from_iter(expected), "the move to {to} is incomplete");
            join_all(self.mounts.iter().map(|reader| self.check_folder((reader, mover), (from, to), &files))).await;
            (from, to) = (to, from);
        }
    }

    /// Renames the directory. Each file may have been closed just before, or may still be open.
    async fn move_folder(
        &self,
        mount: &ModelMount,
        (from, to): (&'static str, &'static str),
        files: &mut FolderFiles,
    ) -> Result<()> {
        let (kernel, mut open) = (&mount.kernel, Vec::new());
        let mut append = async |name, file: &_, data: Bytes| {
            let content = files.entry(name).or_default();
            kernel.write(file, content.len() as u64, data.clone()).await?;
            *content = key_in(content, &data);
            Result::Ok(())
        };
        for name in NAMES.into_iter().filter(|_| rand::random()) {
            let file = match kernel.open((from, name), libc::O_RDWR).await {
                Err(e) if e.is(Kind::NotFound) => kernel.create((from, name), any_mode()).await?,
                opened => opened?,
            };
            append(name, &file, self.new_data()).await?;
            if rand::random() { open.push((name, file)) } else { kernel.close(file).await? }
        }
        event!("m{} renames the directory {from} with {} open files", mount.number, open.len());
        kernel.rename(("", from), ("", to)).await?;
        for (name, file) in open {
            pause(&[0, 100]).await;
            append(name, &file, self.new_data()).await?;
            kernel.close(file).await?;
        }
        Ok(())
    }

    /// Checks that `reader` finds the files under the new name only.
    async fn check_folder(
        &self,
        (reader, mover): (&ModelMount, &ModelMount),
        (from, to): (&'static str, &'static str),
        files: &FolderFiles,
    ) {
        let is_leased = [reader, mover].iter().all(|mount| mount.config.consistency.is_strict());
        if !is_leased && reader.number != mover.number {
            join_all([from, to].map(|dir| self.refresh(reader, ("", dir)))).await;
        }
        let (kernel, who) = (&reader.kernel, reader.number);
        for (name, data) in files {
            let old = kernel.stat((from, name)).await;
            assert!(old.as_ref().is_err_and(|e| e.is(Kind::NotFound)), "m{who} finds {from}/{name}: {old:?}");
            let file = kernel.open((to, name), libc::O_RDONLY).await;
            let file = file.unwrap_or_else(|e| panic!("m{who} cannot open {to}/{name}: {e}"));
            assert_eq!(kernel.read(&file).await.as_ref().ok(), Some(data), "m{who} reads {to}/{name}");
            kernel.close(file).await.expect("close");
        }
        let mut names = kernel.list(to).await.expect("list");
        names.sort();
        assert!(names.iter().eq(files.keys()), "m{who} lists {names:?} in {to}");
    }
}
