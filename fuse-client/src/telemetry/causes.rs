//! Describes the causes that a mount knows for certain: a rate limit, and an origin that fails a
//! test. This module does no I/O.
//!
//! The other diagnoses infer a cause from slow calls, and would blame the wrong thing beside these.

use efc_common::source::SourceKind;
use efc_common::throttle::Rates;
use efc_common::{Error, Kind};
use efc_proto::telemetry::Diagnosis;

/// The diagnoses that a limit or a broken origin does not explain, or that warn of more than delay.
const INDEPENDENT: [&str; 4] = ["late-uploads", "locked", "slow-lease", "calls-fail"];
/// The diagnoses that a broken origin would cause.
const OF_BROKEN_ORIGIN: [&str; 6] =
    ["stalled", "failing", "calls-fail", "late-uploads", "slow-metadata", "slow-writes"];

fn diagnosis(dataset: &str, cause: &str, text: String, cure: &str) -> Diagnosis {
    Diagnosis { dataset: dataset.into(), cause: cause.into(), text, cure: cure.into() }
}

/// Names the limits for which calls are waiting: the mount's `own`, and those of `volumes`.
pub(crate) fn diagnose_limits(dataset: &str, own: Option<Rates>, volumes: &[(String, Rates)]) -> Vec<Diagnosis> {
    let own = own.map(|rates| {
        let cure = "Raise it with `efc set` on the mount, or with `efc dataset set` if it is the dataset's.";
        diagnosis(dataset, "rate-limit", format!("Calls wait for the mount's rate limit of {rates}."), cure)
    });
    let of_volume = |(name, rates): &(String, Rates)| {
        let text = format!("Calls wait for the rate limit of volume {name}, which is {rates}.");
        diagnosis(dataset, "rate-limit", text, "Raise it with `efc volume set`.")
    };
    own.into_iter().chain(volumes.iter().map(of_volume)).collect()
}

/// Returns whether a diagnosis is a reason to test the origin.
pub(crate) fn suggests_broken_origin(symptom: &Diagnosis) -> bool {
    OF_BROKEN_ORIGIN.contains(&symptom.cause.as_str())
}

/// Describes the error `e` with which the top directory of a source could not be examined.
pub(crate) fn diagnose_origin(dataset: &str, kind: SourceKind, e: &Error) -> Diagnosis {
    let origin = if kind.is_nas() { "NAS" } else { "store" };
    let reason = e.message();
    match e.kind() {
        Kind::PermissionDenied if kind.takes_keys() => {
            let text = format!("The store refuses the mount's keys, so they have expired or been revoked: {reason}.");
            let cure = "Give it new ones with `efc set`, or with `efc dataset set` if they are the dataset's.";
            diagnosis(dataset, "keys-refused", text, cure)
        }
        Kind::PermissionDenied | Kind::NotFound | Kind::Stale => {
            let text = format!("The {origin} no longer lets the mount see its top directory: {reason}.");
            diagnosis(dataset, "origin-refuses", text, "Check that it still exists, and who may use it.")
        }
        _ => {
            let text = format!("The {origin} is down or unreachable: {reason}.");
            let cure =
                "Check its server and the network. Calls that need it wait until it is back, or until they time out.";
            diagnosis(dataset, "origin-down", text, cure)
        }
    }
}

/// Returns the known `causes`, followed by the `symptoms` that they do not explain.
pub(crate) fn replace_symptoms(causes: Vec<Diagnosis>, mut symptoms: Vec<Diagnosis>) -> Vec<Diagnosis> {
    symptoms.retain(|symptom| causes.is_empty() || INDEPENDENT.contains(&symptom.cause.as_str()));
    [causes, symptoms].concat()
}
