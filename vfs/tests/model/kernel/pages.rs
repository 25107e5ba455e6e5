//! A model of the page cache of a FUSE file system without `writeback_cache`.
//!
//! Each function names its counterpart in Linux 6.12 (`fs/fuse` and `mm/filemap.c`). Pages are
//! tiny, so that small files have many. The model leaves out writes through mappings.

use super::{Descriptor, Kernel, KnownNode, READING_THREAD};
use crate::chance::{event, one_of, pause};
use bytes::Bytes;
use efc_backend::tree::Change;
use efc_common::Result;
use efc_vfs::{AttrOut, Buffers, Caller, ReadAt, Vfs, WriteAt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// The size of a page in bytes.
pub(crate) const PAGE: u64 = 16;
/// Stands for the zeros that no file system can prevent. See [`Kernel::lower_size`].
pub(crate) const UNAVOIDABLE_ZERO: u8 = 0xff;
/// A last attempt within this time of the failure comes from a program that was already waiting.
const AT_ONCE: Duration = Duration::from_millis(50);
/// The most pages in one READ. A larger read-ahead sends several at once.
const PAGES_PER_READ: usize = 3;

#[derive(Default)]
struct Page {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// `None` while the page is incomplete.
    data: Mutex<Option<Vec<u8>>>,
    /// When a READ of the page has last failed.
    failed: Mutex<Option<Instant>>,
}

struct LockedPage {
    page: Arc<Page>,
    index: u64,
    _guard: OwnedMutexGuard<()>,
}

/// The cached pages of one file, by their index.
#[derive(Default)]
pub(super) struct Pages(Mutex<BTreeMap<u64, Arc<Page>>>);

impl Pages {
    fn get(&self, index: u64) -> Option<Arc<Page>> {
        self.0.lock().get(&index).cloned()
    }

    /// Adds an incomplete page, unless there is one already.
    fn add(&self, index: u64) -> Option<LockedPage> {
        if self.get(index).is_some() {
            return None;
        }
        let page = Arc::new(Page::default());
        let guard = page.lock.clone().try_lock_owned().expect("a new page");
        self.0.lock().insert(index, page.clone());
        Some(LockedPage { page, index, _guard: guard })
    }

    /// Waits for a page's lock. Returns `None` if the page is absent, or has been dropped
    /// meanwhile.
    async fn lock(&self, index: u64) -> Option<LockedPage> {
        let page = self.get(index)?;
        let guard = page.lock.clone().lock_owned().await;
        let is_cached = self.get(index).is_some_and(|now| Arc::ptr_eq(&now, &page));
        is_cached.then_some(LockedPage { page, index, _guard: guard })
    }

    /// Follows `find_or_create_page`.
    async fn lock_or_add(&self, index: u64) -> LockedPage {
        loop {
            if let Some(locked) = self.add(index) {
                return locked;
            }
            if let Some(locked) = self.lock(index).await {
                return locked;
            }
        }
    }

    /// Drops the pages that hold any of these `bytes`, one after the other. Follows
    /// `invalidate_inode_pages2_range`.
    pub(super) async fn invalidate(&self, bytes: Range<u64>) {
        let wanted = bytes.start / PAGE..bytes.end.div_ceil(PAGE);
        let indexes = Vec::from_iter(self.0.lock().range(wanted).map(|(index, _)| *index));
        for index in indexes {
            if let Some(_locked) = self.lock(index).await {
                self.0.lock().remove(&index);
            }
        }
    }

    /// Drops the pages that nobody has locked.
    pub(super) fn reclaim(&self) {
        self.0.lock().retain(|_, page| page.lock.try_lock().is_err());
    }
}

impl KnownNode {
    /// Returns the size that the kernel has cached, however old it is.
    fn size(&self) -> u64 {
        self.attr.lock().attr.size
    }
}

/// Reads.
impl Kernel {
    /// Handles `pread`.
    pub(crate) async fn pread(self: &Arc<Self>, file: &Descriptor, range: Range<u64>) -> Result<Vec<u8>> {
        if file.is_direct {
            let at = ReadAt { offset: range.start, size: (range.end - range.start) as u32, for_cache: false };
            let send = |vfs: &Vfs, by: &Caller| vfs.read(by, file.node.id, file.fh.unwrap_or(0), at, Buffers);
            return self.request(send, |_, data, _| data.concat()).await;
        }
        // `fuse_cache_read_iter`
        if range.end > file.node.size() {
            self.attr(&file.node).await?;
        }
        self.read_mapping(file, range).await
    }

    /// Handles `lseek` with `SEEK_END`, which takes the cached size even if a newer one was
    /// overtaken. Follows `fuse_file_llseek`.
    pub(crate) async fn seek_end(self: &Arc<Self>, file: &Descriptor) -> Result<u64> {
        self.attr(&file.node).await?;
        Ok(file.node.size())
    }

    /// Reads from the page cache without asking for attributes, as a mapping does.
    pub(crate) async fn read_mapping(self: &Arc<Self>, file: &Descriptor, range: Range<u64>) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        let mut at = range.start;
        while at < range.end.min(file.node.size()) {
            let Some(page) = self.complete_page(file, at / PAGE).await? else { continue };
            // The READ may have changed the size (`filemap_read`).
            let end = range.end.min(file.node.size()).min((at / PAGE + 1) * PAGE);
            for offset in at..end {
                data.push(page[(offset % PAGE) as usize]);
            }
            at = at.max(end);
        }
        Ok(data)
    }

    /// Returns a page's data, or `None` if it was dropped too soon. Follows `filemap_get_pages`.
    async fn complete_page(self: &Arc<Self>, file: &Descriptor, index: u64) -> Result<Option<Vec<u8>>> {
        if let Some(data) = file.node.pages.get(index).and_then(|page| page.data.lock().clone()) {
            return Ok(Some(data));
        }
        self.read_ahead(file, index);
        let Some(locked) = file.node.pages.lock(index).await else { return Ok(None) };
        let page = locked.page.clone();
        if page.data.lock().is_none() {
            event!("    m{} makes its last attempt for page {index}", self.mount);
            self.fill(file.node.clone(), file.fh, vec![locked], true).await?;
        }
        // A real reader that is delayed here can pair a dropped page with a later size.
        let is_cached = file.node.pages.get(index).is_some_and(|now| Arc::ptr_eq(&now, &page));
        Ok(if is_cached { page.data.lock().clone() } else { None })
    }

    /// Requests the absent pages from `first` on in the background. Follows `fuse_readahead`.
    fn read_ahead(self: &Arc<Self>, file: &Descriptor, first: u64) {
        let end = file.node.size().div_ceil(PAGE).min(first + one_of(&[1, 2, 4, 8, 8]));
        let mut pages = (first..end).map_while(|index| file.node.pages.add(index)).peekable();
        while pages.peek().is_some() {
            let batch = Vec::from_iter(pages.by_ref().take(PAGES_PER_READ));
            let filling = self.fill(file.node.clone(), file.fh, batch, false);
            // The descriptor is released only after its READs have ended.
            let open = file.in_use.clone().try_read_owned().expect("an open file");
            tokio::task::spawn_local(async move {
                drop(filling.await);
                drop(open);
            });
        }
    }

    /// Sends a READ for consecutive pages, which stay incomplete if it fails.
    ///
    /// The mount's thread processes the reply to a read-ahead while it writes that reply. The reply
    /// to a last attempt waits until the reader has woken up (`fuse_do_readpage`).
    fn fill(
        self: &Arc<Self>,
        node: Arc<KnownNode>,
        fh: Option<u64>,
        pages: Vec<LockedPage>,
        is_last_attempt: bool,
    ) -> impl Future<Output = Result<()>> + use<> {
        let kernel = self.clone();
        let sent = self.tick();
        let at = ReadAt { offset: pages[0].index * PAGE, size: pages.len() as u32 * PAGE as u32, for_cache: true };
        self.page_reads.fetch_add(1, Relaxed);
        let is_repetition = pages[0].page.failed.lock().is_some_and(|failed| failed.elapsed() < AT_ONCE);
        let has_several_pages = pages.len() > 1;
        async move {
            // The request waits in the kernel's queue, where notifications can overtake it.
            pause(&[0, 0, 5]).await;
            let id = node.id;
            let pages = Arc::new(Mutex::new(pages));
            let requested = pages.clone();
            let is_resent = Arc::new(AtomicBool::new(false));
            let was_resent = is_resent.clone();
            let apply = move |kernel: &Kernel, data: Vec<Bytes>, _: u64| {
                let mut data = data.concat();
                event!("    m{} gets {} of {} bytes at {}", kernel.mount, data.len(), at.size, at.offset);
                if data.len() < at.size as usize {
                    // A reply with attributes passes no gate. It has the true size, unless the file
                    // was truncated again and the mount does not know that yet.
                    let has_got_attributes = node.attr.lock().replied > sent;
                    // A successor does not know which READs its predecessor has refused.
                    let is_expected = is_repetition && !was_resent.load(Relaxed);
                    let is_protected = has_several_pages || is_expected && !has_got_attributes;
                    let padding = kernel.lower_size(&node, at.offset + data.len() as u64, sent, is_protected);
                    data.resize(at.size as usize, padding);
                }
                for (locked, bytes) in pages.lock().drain(..).zip(data.chunks(PAGE as usize)) {
                    *locked.page.data.lock() = Some(bytes.to_vec());
                }
            };
            let send = |vfs: &Vfs, by: &Caller| {
                is_resent.store(by.resent, Relaxed);
                vfs.read(&Caller { pid: READING_THREAD, ..*by }, id, fh.unwrap_or(0), at, Buffers)
            };
            let filled = if is_last_attempt {
                let reply = kernel.request(send, |_, data, _| data).await;
                pause(&[0, 0, 5]).await;
                reply.map(|data| apply(&kernel, data, 0))
            } else {
                kernel.request(send, apply).await
            };
            for locked in requested.lock().drain(..) {
                event!("    m{} gets no data for page {}", kernel.mount, locked.index);
                *locked.page.failed.lock() = Some(Instant::now());
            }
            filled
        }
    }

    /// Takes the size from a short reply, unless the READ was overtaken since the tick `sent`.
    /// Returns the byte that fills the rest of its pages. Follows `fuse_read_update_size`.
    ///
    /// A mount is to blame for zeros only if the READ `is_protected`. It can refuse a READ of
    /// several pages, and hold its notifications back for a repetition. It is also to blame
    /// during a truncation of its own, for which it can make the reply wait.
    fn lower_size(&self, node: &KnownNode, size: u64, sent: u64, is_protected: bool) -> u8 {
        let mut cached = node.attr.lock();
        if size >= cached.attr.size {
            return 0;
        }
        if cached.changed > sent || cached.is_size_unstable {
            event!("    m{} ignores the size {size} of an overtaken READ", self.mount);
            return if is_protected || cached.is_size_unstable { 0 } else { UNAVOIDABLE_ZERO };
        }
        event!("    m{} lowers its size to {size}", self.mount);
        cached.attr.size = size;
        cached.changed = self.tick();
        0
    }
}

/// Changes.
impl Kernel {
    /// Handles `pwrite`. Follows `fuse_direct_io` and `fuse_perform_write`.
    pub(crate) async fn pwrite(self: &Arc<Self>, file: &Descriptor, offset: u64, mut data: Bytes) -> Result<()> {
        let node = &file.node;
        let end = offset + data.len() as u64;
        let _alone = node.lock.write().await;
        if file.is_direct {
            if self.is_recent {
                node.pages.invalidate(offset..end).await;
            }
            self.send_write(file, offset, data).await?;
            self.wrote_up_to(node, end);
            return Ok(());
        }
        let grows = end > node.size();
        node.attr.lock().is_size_unstable = grows;
        while !data.is_empty() {
            let at = end - data.len() as u64;
            let part = data.split_to(data.len().min((PAGE - at % PAGE) as usize));
            let locked = node.pages.lock_or_add(at / PAGE).await;
            let mut cached = locked.page.data.lock().take();
            if part.len() as u64 == PAGE {
                cached = Some(part.to_vec());
            } else if let Some(bytes) = &mut cached {
                bytes[(at % PAGE) as usize..][..part.len()].copy_from_slice(&part);
            }
            // Only an incomplete page stays locked until the reply.
            let is_incomplete = cached.is_none();
            *locked.page.data.lock() = cached;
            let _locked = is_incomplete.then_some(locked);
            self.send_write(file, at, part).await?;
        }
        self.wrote_up_to(node, end);
        node.attr.lock().is_size_unstable = false;
        Ok(())
    }

    async fn send_write(self: &Arc<Self>, file: &Descriptor, offset: u64, data: Bytes) -> Result<()> {
        let at = WriteAt { offset, appends: file.appends, ..WriteAt::default() };
        let fh = file.fh.expect("a handle");
        self.request(|vfs, by| vfs.write(by, file.node.id, fh, at, data.clone()), |_, (), _| ()).await
    }

    /// Follows `fuse_write_update_attr`.
    fn wrote_up_to(&self, node: &KnownNode, end: u64) {
        self.expire_attr(node);
        let mut cached = node.attr.lock();
        cached.attr.size = cached.attr.size.max(end);
    }

    /// Handles `ftruncate`. Nothing can overtake the size in its reply. Follows `fuse_do_setattr`.
    pub(crate) async fn resize(self: &Arc<Self>, file: &Descriptor, size: u64) -> Result<()> {
        let _alone = file.node.lock.write().await;
        file.node.attr.lock().is_size_unstable = true;
        let change = Change { size: Some(size), ..Change::default() };
        let send = |vfs: &Vfs, by: &Caller| vfs.setattr(by, file.node.id, change, file.fh);
        let reply = self.request(send, |_, out, sent| (out, sent)).await;
        // The program's own thread applies the reply, once it has woken up.
        pause(&[0, 0, 5]).await;
        if reply.as_ref().is_ok_and(|(out, sent)| self.take_new_size(&file.node, out, *sent)) {
            event!("    m{} takes the size {size} from its truncation", self.mount);
            file.node.pages.reclaim();
            file.node.pages.invalidate(0..u64::MAX).await;
        }
        file.node.attr.lock().is_size_unstable = false;
        reply.map(drop)
    }

    /// Applies the reply to a truncation from the tick `sent`. Returns whether the size changes.
    fn take_new_size(&self, node: &KnownNode, out: &AttrOut, sent: u64) -> bool {
        let mut cached = node.attr.lock();
        let is_overtaken = cached.changed > sent;
        let old = std::mem::replace(&mut cached.attr, out.attr);
        cached.until = if is_overtaken { Instant::now() } else { Instant::now() + out.ttl };
        cached.changed = self.tick();
        old.size != out.attr.size
    }

    /// Handles [`efc_vfs::Notification::RaiseSize`]. Follows `fuse_notify_store`.
    pub(super) async fn raise_size(&self, node: &KnownNode, size: u64) {
        if size > node.size() {
            event!("    m{} raises its size to {size}", self.mount);
            self.wrote_up_to(node, size);
        }
        if size > 0 {
            node.pages.lock_or_add((size - 1) / PAGE).await;
        }
    }

    /// Makes the caller of the request that is being answered drop a file's pages, because the
    /// reply has another size. Follows `fuse_change_attributes`.
    pub(super) fn note_new_size(&self, node: &Arc<KnownNode>) {
        node.pages.reclaim();
        self.resized.lock().push(node.clone());
    }
}
