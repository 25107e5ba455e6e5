//! Describes the mirrors of a dataset, in the same words for the command line and the dashboard.

use crate::telemetry::{MirrorRun, MirrorStatus};
use efc_common::units::show_bytes;

impl MirrorStatus {
    /// Returns a label and a text for each mirror of `dataset`, and for the reads. `ago` formats
    /// the age of a Unix time in milliseconds.
    pub fn describe(&self, dataset: &str, ago: fn(u64) -> String) -> Vec<(String, String)> {
        let age = |run: &MirrorRun| {
            let mut text = match run.complete_ms {
                0 => {
                    format!("never filled; run efc sync dataset://{dataset}{} --mirror", run.path.trim_end_matches('/'))
                }
                at => format!("complete as of {}", ago(at)),
            };
            if run.began_ms > 0 && !run.is_complete {
                text += &format!(" (an incomplete run began {}; failed paths: {})", ago(run.began_ms), run.failed);
            }
            (if self.runs.len() == 1 { "mirror".into() } else { format!("mirror of {}", run.path) }, text)
        };
        let [near, far] = [self.mirror_bytes, self.source_bytes].map(show_bytes);
        let reads = ("read in 24 h".into(), format!("{near} from the mirror, {far} from the source"));
        self.runs.iter().map(age).chain([reads]).collect()
    }
}
