//! Tells the workers and mounts of a node its zone (decision 0062).
//!
//! No pod can read its node's labels without rights at the API server, and workers have none. The
//! agent that runs on each node anyway therefore copies the label into [`zone_file`].

use crate::api::Api;
use efc_common::Result;
use efc_common::host::zone_file;
use std::time::Duration;
use tracing::{info, warn};

const LABEL: &str = "topology.kubernetes.io/zone";
/// A cloud's controller can label a new node some seconds after it has joined.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Waits until `node` has a zone, and writes that down.
pub(crate) async fn publish(api: &Api, node: &str) {
    let mut pause = PAUSE_MIN;
    loop {
        match copy_label(api, node).await {
            Ok(Some(zone)) => return info!(zone, "found the node's zone"),
            Ok(None) => {}
            Err(e) if pause == PAUSE_MIN => warn!(error = %e, "cannot find the node's zone; reads may cross zones"),
            Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}

async fn copy_label(api: &Api, node: &str) -> Result<Option<String>> {
    let node = api.get(&format!("/api/v1/nodes/{node}")).await?.unwrap_or_default();
    let Some(zone) = node["metadata"]["labels"][LABEL].as_str() else { return Ok(None) };
    let path = zone_file();
    if let Some(dir) = path.parent() {
        fs_err::create_dir_all(dir)?;
    }
    // A worker must never read half a name. A node can have two agents.
    let unfinished = path.with_extension(jiff::Timestamp::now().as_nanosecond().to_string());
    fs_err::write(&unfinished, zone)?;
    fs_err::rename(&unfinished, &path)?;
    Ok(Some(zone.into()))
}
