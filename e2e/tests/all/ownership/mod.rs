//! Tests that a valid certificate gives no power over what belongs to somebody else. The attackers
//! speak the protocols directly, and know every name and number that is not a secret.

mod masters;
mod offers;
mod workers;

use anyhow::{Context, Result};
use efc_e2e::Cluster;
use efc_trust::{Role, Trust};

/// The administrator goes last, because its requests change the cluster.
const ATTACKERS: [Role; 6] = [Role::ReadOnly, Role::Tenant, Role::Client, Role::Worker, Role::Master, Role::Admin];

/// Returns a certificate of `role` for somebody else. A tenant may use the dataset `own`, and a
/// client shares its certificate with its victim, as all mounts do on Kubernetes.
fn attacker(cluster: &Cluster, role: Role) -> Result<Trust> {
    let pki = cluster.pki.as_ref().context("certificates")?;
    match role {
        Role::Tenant => pki.issue_tenant("attacker", &["--write", "own"])?,
        Role::Worker => pki.issue_for("worker", "other", "attacker")?,
        _ => return crate::trust::trust(pki, role.name()),
    }
    // A process reads its certificate again for each connection.
    std::fs::rename(pki.of("attacker"), pki.of(&format!("other-{role}")))?;
    crate::trust::trust(pki, &format!("other-{role}"))
}
