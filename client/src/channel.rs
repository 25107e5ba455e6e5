//! Creates gRPC channels to masters and translates their transport errors. Both clients and other
//! masters use these channels.

use efc_common::{Error, Kind, Result};
use efc_proto::status::from_status;
use efc_trust::{Role, Trust};
use std::time::Duration;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Creates a channel to the master at `addr`. It connects on first use and reconnects
/// automatically.
///
/// # Errors
/// Returns [`Kind::Invalid`] if `addr` is not `host:port`.
pub fn to_master(addr: &str, trust: &Trust) -> Result<Channel> {
    Ok(trust.channel(&endpoint(addr)?, Role::Master))
}

/// Converts a gRPC status to an error. A connection lost during a call becomes
/// [`Kind::Unavailable`], whichever code the transport reported.
pub(crate) fn error_from_status(status: &Status) -> Error {
    if let Some(refusal) = authentication_error(status) {
        return refusal;
    }
    let e = from_status(status);
    match (e.kind(), status.metadata().contains_key(efc_proto::status::KIND_KEY)) {
        (Kind::Cancelled | Kind::Io | Kind::Stale | Kind::NotFound, false) => {
            Error::new(Kind::Unavailable, e.to_string())
        }
        (Kind::Unsupported, false) => {
            let text = "the server does not know this call; give a master's gRPC port, not its HTTP port, or \
                        upgrade the masters";
            Error::new(Kind::Unsupported, text).caused_by(e)
        }
        _ => e,
    }
}

/// Returns the authentication error that prevented the connection, if there was one.
fn authentication_error(status: &Status) -> Option<Error> {
    let mut cause = std::error::Error::source(status);
    while let Some(e) = cause {
        match e.downcast_ref::<Error>() {
            Some(e) if matches!(e.kind(), Kind::PermissionDenied | Kind::Invalid) => return Some(e.share()),
            _ => cause = e.source(),
        }
    }
    None
}

/// Returns the connection settings for the master at `addr`.
///
/// # Errors
/// Returns [`Kind::Invalid`] if `addr` is not `host:port`.
pub(crate) fn endpoint(addr: &str) -> Result<Endpoint> {
    let bad = || Error::new(Kind::Invalid, format!("master address `{addr}` is not host:port"));
    let is_valid = addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if !is_valid {
        return Err(bad());
    }
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|e| bad().caused_by(e))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true))
}
