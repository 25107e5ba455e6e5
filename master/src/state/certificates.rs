//! The replicated state of certificates: which are revoked, and which join tokens are spent.
//!
//! `efc_trust::revocation` explains what a revocation covers.

use super::command::RefusalKind;
use super::{CommandOutcome, State, WorkerRecord};
use efc_common::id::WorkerId;
use efc_trust::Role;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const REVOKED_NAMES_MAX: usize = 100_000;
const SPENT_TOKENS_MAX: usize = 100_000;
/// How long a spent token is remembered after it expires, in case a leader's clock is behind.
const CLOCK_SKEW_SECS: u64 = 86_400;

/// The revocations and the spent join tokens of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificates {
    /// The time of the latest revocation in Unix microseconds, by holder and role.
    revoked: BTreeMap<String, BTreeMap<String, u64>>,
    /// The highest of these times. Each revocation increases it, whatever the leader's clock says.
    last_revocation_us: u64,
    pub(super) spent: Vec<SpentToken>,
}

/// The exchange of a join token for a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpentToken {
    /// The token's serial number.
    pub(crate) serial: Vec<u8>,
    /// When the token was created, in Unix microseconds.
    pub(crate) granted_us: u64,
    /// When the token expires, in Unix seconds.
    pub(crate) expires: u64,
    pub(crate) role: String,
    /// The name in the certificate.
    pub(crate) name: String,
    /// Whether the administrator put that name in the token.
    pub(crate) is_named: bool,
    /// The certified key. A request that repeats it is a retry, and yields nothing new.
    pub(crate) public_key: Vec<u8>,
}

impl Certificates {
    /// Returns each revocation as a role, a holder and a time.
    pub(crate) fn revocations(&self) -> impl Iterator<Item = (&str, &str, u64)> {
        let holders = self.revoked.iter();
        holders.flat_map(|(name, roles)| roles.iter().map(move |(role, at_us)| (role.as_str(), name.as_str(), *at_us)))
    }

    /// Returns the time of the latest revocation, or 0.
    pub(crate) fn last_revocation_us(&self) -> u64 {
        self.last_revocation_us
    }

    /// Returns whether the join token with this serial number has been exchanged.
    pub(crate) fn is_spent(&self, serial: &[u8]) -> bool {
        self.spent.iter().any(|token| token.serial == serial)
    }

    /// Adds a revocation from a backup, unless it is known.
    pub(super) fn restore(&mut self, role: &str, name: &str, at_us: u64) {
        if self.revoked.get(name).and_then(|roles| roles.get(role)).is_none_or(|known| *known < at_us) {
            self.record(role, name, at_us);
        }
    }

    fn record(&mut self, role: &str, name: &str, at_us: u64) {
        self.last_revocation_us = at_us.max(self.last_revocation_us + 1);
        self.revoked.entry(name.into()).or_default().insert(role.into(), self.last_revocation_us);
    }

    pub(super) fn revoke(&mut self, roles: &[String], name: &str, at_us: u64) -> Result<(), CommandOutcome> {
        if self.revoked.len() >= REVOKED_NAMES_MAX && !self.revoked.contains_key(name) {
            let text = format!("the cluster has revoked {REVOKED_NAMES_MAX} names already; replace the authority");
            return Err(CommandOutcome::refused(RefusalKind::Exhausted, text));
        }
        for role in roles {
            self.record(role, name, at_us);
        }
        Ok(())
    }
}

impl State {
    /// Returns the revocations and the spent join tokens.
    pub(crate) fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// Revokes certificates, and takes the worker that they name out of the ring. The ring epoch
    /// always increases, because mounts learn of revocations with the next ring.
    pub(super) fn revoke(&mut self, roles: &[String], name: &str, at_us: u64) -> CommandOutcome {
        if let Err(refused) = self.certificates.revoke(roles, name, at_us) {
            return refused;
        }
        let epoch = self.epoch.0;
        let id = WorkerId(name.into());
        let is_worker = roles.iter().any(|role| role == Role::Worker.name());
        if is_worker && let Some(worker) = self.workers.get(&id) {
            self.put_worker(&id, Some(WorkerRecord { gone: true, ..worker.clone() }));
        }
        self.epoch.0 = epoch + 1;
        CommandOutcome::Done
    }

    /// Records the exchange of a join token. `now` is the leader's time in Unix seconds.
    pub(super) fn spend_token(&mut self, token: &SpentToken, now: u64) -> CommandOutcome {
        let SpentToken { role, name, .. } = token;
        let refuse = |why: String| {
            let text = format!("{why}; create a token with `efc token create --role {role} --name {name}`");
            CommandOutcome::refused(RefusalKind::AlreadyExists, text)
        };
        let Certificates { revoked, spent, .. } = &mut self.certificates;
        if revoked.get(name).and_then(|roles| roles.get(role)).is_some_and(|at_us| token.granted_us <= *at_us) {
            return refuse(format!("`{name}` was revoked after this token was created"));
        }
        match spent.iter().find(|earlier| earlier.serial == token.serial) {
            Some(earlier) if earlier == token => return CommandOutcome::Done,
            Some(earlier) => return refuse(format!("this token has already been used, for `{}`", earlier.name)),
            None => {}
        }
        let is_taken = spent.iter().any(|earlier| (&earlier.role, &earlier.name) == (role, name))
            || role == Role::Worker.name() && self.workers.contains_key(&WorkerId(name.clone()));
        if is_taken && !token.is_named {
            return refuse(format!("the name `{name}` is in use, and this token was not created for it"));
        }
        let is_needed = |earlier: &SpentToken| earlier.expires + CLOCK_SKEW_SECS >= now;
        if spent.iter().filter(|earlier| is_needed(earlier)).count() >= SPENT_TOKENS_MAX {
            let text = format!("{SPENT_TOKENS_MAX} used tokens have not expired yet; use `efc pki issue`");
            return CommandOutcome::refused(RefusalKind::Exhausted, text);
        }
        spent.retain(is_needed);
        spent.push(token.clone());
        CommandOutcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(serial: u8, name: &str) -> SpentToken {
        let serial = vec![serial];
        let role = "worker".into();
        let name = name.into();
        SpentToken { serial, granted_us: 50, expires: 100, role, name, is_named: false, public_key: vec![1] }
    }

    #[test]
    fn a_token_yields_one_key_and_one_name() {
        let mut state = State::default();
        state.revoke(&["worker".into()], "old", 60);
        for (token, is_accepted) in [
            (token(1, "a"), true),
            (token(1, "a"), true),
            (token(1, "b"), false),
            (SpentToken { public_key: vec![2], ..token(1, "a") }, false),
            (token(2, "a"), false),
            (token(2, "old"), false),
            (SpentToken { is_named: true, ..token(2, "a") }, true),
            (SpentToken { granted_us: 61, ..token(3, "old") }, true),
        ] {
            assert_eq!(state.spend_token(&token, 0) == CommandOutcome::Done, is_accepted, "{token:?}");
        }
        state.spend_token(&token(4, "later"), 101 + CLOCK_SKEW_SECS);
        assert_eq!(state.certificates.spent, [token(4, "later")]);
    }
}
