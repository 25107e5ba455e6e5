//! Where a bucket's requests go: to the endpoint, or to an address that the store redirects to.
//!
//! A redirect applies to one request only, because the store calls it temporary. The request is
//! signed again for the new address.

use super::sign::encode_path;
use crate::outgoing::{Host, Pools};
use efc_common::Result;
use http::header::LOCATION;
use http::{Response, Uri};
use percent_encoding::percent_decode_str;
use std::sync::Arc;

/// The address of a bucket.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) host: Arc<Host>,
    /// The encoded path that precedes a key. It starts and ends with a slash.
    pub(super) path: String,
}

impl Route {
    /// Returns the route to which `answer` redirects a request for `key` that took this
    /// route. A redirect to anything but that key, such as a login page, is not followed.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Invalid`] if the redirect would give up TLS.
    pub(super) fn redirect<B>(&self, pools: &Pools, key: &[u8], answer: &Response<B>) -> Result<Option<Route>> {
        if !matches!(answer.status().as_u16(), 302 | 307 | 308) {
            return Ok(None);
        }
        let location = answer.headers().get(LOCATION);
        let Some(to) = location.and_then(|l| Uri::try_from(l.as_bytes()).ok()) else { return Ok(None) };
        let mut path: Vec<u8> = percent_decode_str(to.path()).collect();
        if key.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        let Some(path) = path.strip_suffix(key).filter(|path| path.ends_with(b"/")) else { return Ok(None) };
        let host = match (to.scheme_str(), to.authority()) {
            (None, None) => self.host.clone(),
            (Some(scheme @ ("http" | "https")), Some(authority)) => {
                pools.redirected(&self.host, scheme, authority.as_str())?
            }
            _ => return Ok(None),
        };
        Ok(Some(Route { host, path: encode_path(path) }))
    }
}
