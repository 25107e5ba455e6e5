//! The pod for which kubelet publishes a volume.

use efc_common::{Error, Kind, Result};
use serde_json::Value;
use std::collections::HashMap;

/// The attribute in which kubelet passes the pod's tokens, as JSON that is keyed by audience.
pub(crate) const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// What kubelet says about a volume's pod. It overwrites volume attributes of the same names.
#[derive(Clone, Copy)]
pub(crate) struct Pod<'a>(pub(crate) &'a HashMap<String, String>);

impl<'a> Pod<'a> {
    /// Returns an attribute, which is empty if it is missing.
    pub(crate) fn attribute(self, name: &str) -> &'a str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn namespace(self) -> &'a str {
        self.attribute("csi.storage.k8s.io/pod.namespace")
    }

    /// Returns the name of the pod's service account.
    pub(crate) fn account(self) -> &'a str {
        self.attribute("csi.storage.k8s.io/serviceAccount.name")
    }

    pub(crate) fn has_inline_volume(self) -> bool {
        self.attribute("csi.storage.k8s.io/ephemeral") == "true"
    }

    /// Returns the pod's token for `audience`.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if kubelet has sent none.
    pub(crate) fn token(self, audience: &str) -> Result<String> {
        let tokens: Value = serde_json::from_str(self.attribute(TOKENS)).unwrap_or_default();
        tokens[audience]["token"].as_str().map(String::from).ok_or_else(|| {
            let text = format!(
                "kubelet sent no token for the pod: add the audience {audience} to the CSIDriver's tokenRequests"
            );
            Error::new(Kind::PermissionDenied, text)
        })
    }
}
