//! Provides the certificate that this node's mounts present to masters and workers.
//!
//! The certificate comes from a Secret that is mounted in the driver's pod. Mounts outlive that
//! pod, so the driver keeps an up-to-date copy in EFC's run directory on the host.

use efc_common::Result;
use efc_fuse::dirs::run_dir;
use efc_trust::authority::CertificateWatcher;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::{info, warn};

/// How often the Secret is checked. Kubelet itself takes up to a minute to deliver an update.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the directory from which mounts read the certificate.
pub(crate) fn directory() -> PathBuf {
    run_dir().join("pki")
}

/// Copies the certificate from the directory `from`, and returns a handle for detecting updates.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub(crate) fn copy(from: &Path) -> Result<CertificateWatcher> {
    let secret = CertificateWatcher::new(from)?;
    secret.last().write(&directory())?;
    Ok(secret)
}

/// Copies the certificate whenever it changes. Never returns.
pub(crate) async fn keep_copying(mut secret: CertificateWatcher) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match secret.copy_if_changed(|new| new.write(&directory())) {
            Ok(true) => info!("the mounts have a new certificate"),
            Ok(false) => {}
            Err(e) => warn!(error = %e, "cannot update the certificate; the mounts keep their current one"),
        }
    }
}
