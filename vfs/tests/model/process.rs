//! A mount process, and what its supervisor keeps for the next one.

use efc_common::Result;
use efc_common::task::TaskGroup;
use efc_proto::state::Attempt;
use efc_vfs::{InheritedSource, Keeper, SourceItem, Vfs};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, SeekFrom, memfd_create, seek};
use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct ModelProcess {
    pub(crate) vfs: Vfs,
    pub(crate) tasks: TaskGroup,
    pub(crate) keeper: Arc<ModelKeeper>,
}

#[derive(Default)]
pub(crate) struct ModelKeeper {
    items: Mutex<BTreeMap<SourceItem, (String, Option<File>)>>,
    /// The requests that have begun a change and have no reply yet.
    pub(crate) attempts: Mutex<BTreeMap<u64, Attempt>>,
    inherited_attempts: BTreeMap<u64, Attempt>,
}

impl ModelProcess {
    /// Ends the process, and returns the keeper for its successor. That keeper has copies of all
    /// files, because the stopped tasks still run their destructors, which a crash would not.
    pub(crate) fn kill(&self) -> ModelKeeper {
        let items = self.keeper.items.lock();
        let items = items.iter().map(|(item, (text, file))| (*item, (text.clone(), file.as_ref().map(copy_of))));
        let attempts = self.keeper.attempts.lock().clone();
        self.tasks.cancel();
        ModelKeeper {
            items: Mutex::new(items.collect()),
            attempts: attempts.clone().into(),
            inherited_attempts: attempts,
        }
    }
}

/// Copies a sparse file.
fn copy_of(file: &File) -> File {
    let copy = File::from(memfd_create("copy", MemfdFlags::CLOEXEC).expect("a memfd"));
    copy.set_len(file.metadata().expect("the size").len()).expect("set the size");
    let mut end = 0;
    while let Ok(start) = seek(file, SeekFrom::Data(end)) {
        end = seek(file, SeekFrom::Hole(start)).expect("the next hole");
        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).and_then(|()| copy.write_all_at(&data, start)).expect("copy");
    }
    copy
}

impl ModelKeeper {
    pub(crate) fn inherited(&self) -> InheritedSource {
        let mut all = InheritedSource::default();
        for (item, (text, file)) in &*self.items.lock() {
            let file = file.as_ref().map(|file| file.try_clone().expect("a descriptor"));
            match item {
                SourceItem::Nodes => all.nodes = file,
                SourceItem::Session => all.session = Some(text.clone()),
                SourceItem::Staging => all.staging = file,
                SourceItem::Staged(number) => all.staged.extend(file.map(|file| (*number, file.into()))),
                SourceItem::File(_) | SourceItem::Volumes => unreachable!(),
            }
        }
        all
    }
}

impl Keeper for ModelKeeper {
    fn keep(&self, item: SourceItem, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        let file = fd.map(|fd| fd.try_clone_to_owned()).transpose()?.map(File::from);
        self.items.lock().insert(item, (text.into(), file));
        Ok(())
    }

    fn discard(&self, item: SourceItem) -> Result<()> {
        self.items.lock().remove(&item);
        Ok(())
    }

    fn begin(&self, unique: u64, attempt: Attempt) -> Result<()> {
        self.attempts.lock().insert(unique, attempt);
        Ok(())
    }

    fn begun_before(&self, unique: u64) -> Option<Attempt> {
        self.inherited_attempts.get(&unique).cloned()
    }

    fn unfinished(&self) -> Vec<(u64, Attempt)> {
        self.inherited_attempts.clone().into_iter().collect()
    }

    /// There are none, because a process cannot die between recording a reply and sending it here.
    fn promised_nodes(&self) -> HashSet<u64> {
        HashSet::new()
    }
}
