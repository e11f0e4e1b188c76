//! Revocation: checks a client certificate against the cluster's members and node identities (`docs/design/security.md`).

use std::time::SystemTime;

use berth_state::CertificateStatus;
use berth_tls::{Certificate, Identity};
use berth_types::encoding::stored;
use berth_types::model::{CertificateClaims, NodeBinding, NodeCertificate};
use berth_types::time::Timestamp;

use super::AuthError;
use crate::raft_log::Log;

/// The contents of a node's certificate.
#[derive(Debug, Clone)]
pub(crate) struct NodeCredential {
    pub(crate) name: String,
    pub(crate) certificate: NodeCertificate,
    /// The node's binding when the certificate was issued.
    pub(crate) binding: Option<NodeBinding>,
}

impl NodeCredential {
    /// Returns `None` if the certificate is not a node's.
    pub(crate) fn of(certificate: &Certificate) -> Option<NodeCredential> {
        let Identity::Node(name) = &certificate.identity else { return None };
        let CertificateClaims { serial, binding } = stored::read(&certificate.claims).ok()?;
        let expires = timestamp(certificate.expires);
        let authority = certificate.issuer.0;
        Some(NodeCredential {
            name: name.clone(),
            certificate: NodeCertificate { serial, expires, authority },
            binding,
        })
    }

    /// Judges by the corrected time, so that one server with a wrong clock cannot lock out all nodes.
    pub(crate) fn is_expired(&self, log: &Log) -> bool {
        self.certificate.expires <= log.time().time
    }

    /// Checks that the certificate is neither revoked nor expired. One that is not yet valid is accepted, since
    /// that only shows that a clock was wrong, and its node needs it to get another.
    pub(crate) fn check(&self, log: &Log) -> Result<(), AuthError> {
        let view = log.latest();
        let has_left = || view.state.identity(&self.name).is_some_and(|identity| identity.has_left);
        match view.state.certificate_status(&self.name, self.certificate.serial) {
            CertificateStatus::Valid if self.is_expired(log) => Err(AuthError::Expired),
            CertificateStatus::Valid => Ok(()),
            CertificateStatus::Revoked if has_left() => Err(AuthError::Left),
            CertificateStatus::Revoked => Err(AuthError::Revoked),
            CertificateStatus::Superseded => Err(AuthError::Superseded),
            CertificateStatus::Unknown if log.is_leader() => Err(AuthError::UnknownCertificate),
            CertificateStatus::Unknown => Err(AuthError::StaleState),
        }
    }
}

/// The part of a certificate that the cluster can revoke.
#[derive(Debug)]
pub(super) enum Revocable {
    Member(u64),
    Node(NodeCredential),
}

impl Revocable {
    pub(super) fn of(certificate: &Certificate) -> Result<Revocable, AuthError> {
        match certificate.identity {
            Identity::Server(member) => Ok(Revocable::Member(member)),
            Identity::Node(_) => {
                NodeCredential::of(certificate).map(Revocable::Node).ok_or(AuthError::UnknownCertificate)
            }
        }
    }

    pub(super) fn check(&self, log: &Log) -> Result<(), AuthError> {
        match self {
            Revocable::Member(member) if log.node().status().borrow().membership.was_removed(*member) => {
                Err(AuthError::Removed)
            }
            Revocable::Member(_) => Ok(()),
            Revocable::Node(node) => node.check(log),
        }
    }

    /// Returns the condition under which the certificate's connection stays open. A connection on which it has
    /// never been valid stays open too: it has no streams, and its client needs to read why it is rejected.
    pub(super) fn into_condition(self, log: Log) -> impl FnMut() -> bool + Send + Sync {
        let mut was_valid = false;
        move || {
            let is_valid = self.check(&log).is_ok();
            was_valid |= is_valid;
            is_valid || !was_valid
        }
    }
}

pub(crate) fn timestamp(time: SystemTime) -> Timestamp {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}
