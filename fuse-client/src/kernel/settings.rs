//! Reads and raises the kernel's settings in `/proc` and `/sys` that limit the size of requests.

use fs_err as fs;
use std::path::Path;

const MAX_PAGES_LIMIT: &str = "/proc/sys/fs/fuse/max_pages_limit";

/// Raises the kernel's read-ahead for a device to at least `kib`. A failure is only logged, because
/// it just makes large reads slower.
pub(super) fn raise_read_ahead(device: (u32, u32), kib: u32) {
    let suffix = if device.0 == 0 { "" } else { "-fuseblk" };
    raise(Path::new(&format!("/sys/class/bdi/{}:{}{suffix}/read_ahead_kb", device.0, device.1)), kib);
}

/// Returns the system's maximum request size in pages, or `None` if the kernel fixes it at 256.
pub(super) fn max_pages_limit() -> Option<u32> {
    read_number(Path::new(MAX_PAGES_LIMIT))
}

fn read_number(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn raise(path: &Path, value: u32) {
    let setting = &*path.to_string_lossy();
    match read_number(path) {
        Some(now) if now >= value => {}
        Some(now) => match fs::write(path, value.to_string()) {
            Ok(()) => tracing::info!(setting, from = now, to = value, "raised a kernel setting"),
            Err(e) => {
                tracing::info!(setting, now, wanted = value, error = %e, "cannot raise a kernel \
                    setting; large reads will be slower")
            }
        },
        None => tracing::info!(setting, wanted = value, "this system has no such setting"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_raised_and_never_lowered() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("setting");
        fs::write(&path, "256\n").expect("write");
        raise(&path, 128);
        assert_eq!(read_number(&path), Some(256));
        raise(&path, 1024);
        assert_eq!(read_number(&path), Some(1024));
        raise(&dir.path().join("absent"), 1);
        assert!(!dir.path().join("absent").exists());
    }
}
