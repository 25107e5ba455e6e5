//! Decides which pending changes a pod waits for, and what its events say about them.

use super::DISCARD;
use super::backlog::{Backlog, Binding};
use efc_vfs::Dirty;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A longer wait becomes an event.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// How often an event is renewed while its cause lasts.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
const NAMES_MAX: usize = 5;
const ERROR_CHARS_MAX: usize = 300;

/// A pod that has a volume with `writeback`.
#[derive(Default)]
pub(super) struct WritingPod {
    pub(super) uid: String,
    /// It is empty if the pod's volumes were gone before the guard started.
    pub(super) bindings: HashSet<Binding>,
    /// The names that Fluid would give the volumes of its claims. They stand in for `bindings`.
    pub(super) volumes: Vec<String>,
    /// When the API last refused a change to the pod.
    pub(super) failed_at: Option<Instant>,
    /// When the guard found that the containers had ended.
    pub(super) ended: Option<Instant>,
    /// By mount, the files of unknown authors that have been pending ever since.
    doubtful: HashMap<PathBuf, HashSet<String>>,
    /// The files that the pod waits for, with the socket of their mount.
    pub(super) awaited: Vec<(PathBuf, Dirty)>,
    /// Whether one of its mounts does not reply.
    is_uncertain: bool,
    /// Whether an operator has ended the wait.
    pub(super) is_given_up: bool,
    /// The text of each event that is still to be sent, by reason.
    pub(super) news: BTreeMap<&'static str, String>,
    said: HashMap<&'static str, Instant>,
}

/// Names the first few of some files.
pub(super) fn names<'a>(files: impl IntoIterator<Item = &'a Dirty>) -> String {
    let paths = Vec::from_iter(files.into_iter().map(|file| format!("/{}", file.path)));
    let first = paths[..paths.len().min(NAMES_MAX)].join(", ");
    if paths.len() > NAMES_MAX { format!("{first} and {} more", paths.len() - NAMES_MAX) } else { first }
}

fn first_error(files: &[&Dirty]) -> String {
    files
        .iter()
        .find_map(|file| file.error.as_ref())
        .map_or_else(String::new, |e| e.chars().take(ERROR_CHARS_MAX).collect())
}

impl WritingPod {
    pub(super) fn new(uid: &str) -> WritingPod {
        WritingPod { uid: uid.into(), ..WritingPod::default() }
    }

    /// Returns whether the pod has ended, and has nothing left to wait for.
    pub(super) fn is_done(&self) -> bool {
        self.ended.is_some() && (self.is_given_up || self.awaited.is_empty() && !self.is_uncertain)
    }

    /// Says what the pod waits for.
    pub(super) fn wait_text(&self) -> String {
        let what = match self.awaited.is_empty() {
            true => "its mount, which does not answer".into(),
            false => format!("the upload of {}", names(self.awaited.iter().map(|(_, file)| file))),
        };
        format!("The pod waits for {what}. {}", give_up_text())
    }

    fn uses(&self, mount: &Backlog) -> bool {
        mount.state.device.is_none_or(|at| self.bindings.iter().any(|b| b.device == at))
            || self.volumes.contains(&mount.state.volume)
            || mount.state.files.iter().any(|file| file.pods.contains(&self.uid))
    }

    fn sees(&self, mount: &Backlog, file: &Dirty) -> bool {
        let covers = |b: &Binding| Some(b.device) == mount.state.device && Path::new(&file.path).starts_with(&b.top);
        self.volumes.contains(&mount.state.volume) || self.bindings.iter().any(covers)
    }

    fn may_own(&self, mount: &Backlog, file: &Dirty) -> bool {
        file.pods.contains(&self.uid) || file.pods.is_empty() && self.sees(mount, file)
    }

    /// Takes in the state of all mounts. It must be newer than `ended`.
    pub(super) fn update(&mut self, mounts: &[Backlog]) {
        let orphaned = self.awaited.iter().filter(|(socket, _)| mounts.iter().all(|mount| mount.socket != *socket));
        if let files @ [_, ..] = &Vec::from_iter(orphaned.map(|(_, file)| file))[..] {
            let files = names(files.iter().copied());
            let text = format!("The mount has stopped with {files} pending. Check that they are in the store.");
            self.news.insert("MountStopped", text);
        }
        let mounts = Vec::from_iter(mounts.iter().filter(|mount| self.uses(mount)));
        self.is_uncertain = mounts.iter().any(|mount| mount.is_silent);
        self.awaited.clear();
        match self.ended {
            Some(_) => {
                for mount in &mounts {
                    self.await_files(mount);
                }
            }
            None => self.doubtful.clear(),
        }
        self.collect_news(&mounts);
    }

    fn await_files(&mut self, mount: &Backlog) {
        let before = self.doubtful.get(&mount.socket);
        let is_doubtful = |file: &Dirty| before.map_or(file.closed, |paths| paths.contains(&file.path));
        let files = mount.at_risk().filter(|f| self.may_own(mount, f) && (!f.pods.is_empty() || is_doubtful(f)));
        let files = Vec::from_iter(files.cloned());
        // A takeover forgets the authors, so the list includes the pod's own files.
        if !mount.is_silent {
            self.doubtful.insert(mount.socket.clone(), files.iter().map(|file| file.path.clone()).collect());
        }
        self.awaited.extend(files.into_iter().map(|file| (mount.socket.clone(), file)));
    }

    fn collect_news(&mut self, mounts: &[&Backlog]) {
        let mut lost = Vec::new();
        let mut refused = Vec::new();
        let mut in_front = Vec::new();
        for mount in mounts {
            lost.extend(mount.newly_lost.iter().filter(|file| self.may_own(mount, file)));
            for file in mount.state.files.iter().filter(|file| file.error.is_some()) {
                if self.may_own(mount, file) { refused.push(file) } else { in_front.push(file) }
            }
        }
        if !lost.is_empty() {
            let error = first_error(&lost);
            let files = names(lost);
            let cure = "Compare them with the files NAME.efc-conflict-*, and let only one program write each name";
            self.news.insert("WriteConflict", format!("The changes to {files} were not applied: {error}. {cure}."));
        }
        if !refused.is_empty() {
            let error = first_error(&refused);
            let files = names(refused);
            let cure = give_up_text();
            let text = format!("Cannot upload {files}: {error}. The mount retries, so repair the cause. {cure}");
            self.repeat("UploadRefused", text);
        }
        if !self.is_done() && self.ended.is_some_and(|at| at.elapsed() > LONG_WAIT) {
            let cause = if in_front.is_empty() { "" } else { " Another pod's refused file may be in front." };
            self.repeat("WaitingForUploads", self.wait_text() + cause);
        }
    }

    fn repeat(&mut self, reason: &'static str, text: String) {
        if self.said.get(reason).is_none_or(|at| at.elapsed() > REPEAT_AFTER) {
            self.said.insert(reason, Instant::now());
            self.news.insert(reason, text);
        }
    }
}

fn give_up_text() -> String {
    format!("To give up once the pod has ended, annotate it with {DISCARD}=true.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_fuse::control::DirtyReply;

    /// Each file is `PATH:POD`. The pod `?` is unknown, and `open` also keeps the file open.
    fn mount(files: &str) -> Backlog {
        let file = |text: &str| {
            let (path, pod) = text.split_once(':').expect("a pod");
            let pods = match pod {
                "?" | "open" => Vec::new(),
                _ => vec![pod.into()],
            };
            Dirty { path: path.into(), closed: pod != "open", replicated: path == "d/copied", pods, ..Dirty::default() }
        };
        let state = DirtyReply {
            files: files.split_whitespace().map(file).collect(),
            device: Some((0, 1)),
            ..DirtyReply::default()
        };
        Backlog { state, ..Backlog::default() }
    }

    fn ended() -> WritingPod {
        let bindings = [Binding { device: (0, 1), top: "d".into() }].into();
        WritingPod { bindings, ended: Some(Instant::now()), ..WritingPod::new("me") }
    }

    fn awaited(writer: &mut WritingPod, files: &str) -> String {
        writer.update(&[mount(files)]);
        names(writer.awaited.iter().map(|(_, file)| file))
    }

    #[test]
    fn a_pod_waits_for_its_own_files_and_for_earlier_ones_of_unknown_authors() {
        let writer = &mut ended();
        assert_eq!(awaited(writer, "d/a:me d/b:other d/c:? d/log:open d/copied:me dx/e:?"), "/d/a, /d/c");
        // The mount process has been replaced.
        assert_eq!(awaited(writer, "d/a:? d/b:? d/later:?"), "/d/a");
        assert_eq!(awaited(writer, "d/b:? d/c:?"), "");
        assert!(writer.is_done() && writer.news.is_empty());
    }

    #[test]
    fn a_silent_mount_keeps_a_pod_waiting_and_a_dead_one_is_reported() {
        let writer = &mut ended();
        writer.update(&[Backlog { is_silent: true, ..mount("") }]);
        assert!(!writer.is_done());
        assert_eq!(awaited(writer, "d/a:?"), "/d/a");
        writer.update(&[]);
        assert!(writer.is_done() && writer.news["MountStopped"].contains("/d/a"));
    }
}
