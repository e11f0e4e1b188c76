//! Node identities: the certificate that may act under a node name, and what an operator has bound to it.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::UpdateMask;
use crate::encoding::canonical::canonical;
use crate::id::TokenHash;
use crate::model::{NodeFacts, POOL_ATTRIBUTE};
use crate::time::Timestamp;

/// The attributes that an agent detects on its host.
const DETECTED_ATTRIBUTES: [&str; 5] = ["arch", "os", "kernel.version", "hostname", "cgroup.mode"];
/// The prefixes of the attributes that describe an agent's release and its policy.
const AGENT_ATTRIBUTE_PREFIXES: [&str; 2] = ["berth.", "allows."];

/// The record of a node name. It is created when a host joins, which is before its agent registers, and is
/// kept after the node is removed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeIdentity {
    /// The newest certificate that the node is known to have. Older ones are invalid. `None` for an agent
    /// that has never joined, such as one on a server's Unix socket.
    pub certificate: Option<NodeCertificate>,
    /// Whether a successor of `certificate` has been issued but not used yet.
    pub renewing: bool,
    pub revoked: bool,
    /// `None` lets the agent choose its pool and attributes, and run the tasks of all tenants.
    pub binding: Option<NodeBinding>,
    /// The token of the latest join. Until the node registers, that token may repeat the join.
    pub token: Option<TokenHash>,
    /// Whether the node has removed itself. Its binding then applies only if an operator readmits the same host.
    pub has_left: bool,
}

canonical!(NodeIdentity { 1: certificate, 2: renewing, 3: revoked, 4: binding, 5: token, 6: has_left });

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeCertificate {
    pub serial: CertificateSerial,
    pub expires: Timestamp,
    /// The fingerprint of the CA that issued it.
    pub authority: u128,
}

canonical!(NodeCertificate { 1: serial, 2: expires, 3: authority });

/// Orders the certificates that were issued under one node name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateSerial {
    /// Identifies the join. It is drawn from the counter of attempt handles, because a restore records which
    /// of those were lost, and so reveals the nodes that joined after the backup.
    pub join: u64,
    /// The number of renewals since the join.
    pub renewals: u32,
}

canonical!(CertificateSerial { 1: join, 2: renewals });

/// What a node's certificate says besides its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateClaims {
    pub serial: CertificateSerial,
    /// The binding when the certificate was issued. It is used only if a restore has lost the node's record.
    pub binding: Option<NodeBinding>,
}

canonical!(CertificateClaims { 1: serial, 2: binding });

/// What a node is, according to an operator rather than to its own agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeBinding {
    pub pool: String,
    /// The node has these attributes, and otherwise only those that describe its host and its agent.
    pub attributes: BTreeMap<String, String>,
    /// The tenants whose tasks may run on the node, along with their descendants. Empty means all tenants.
    pub tenants: BTreeSet<String>,
}

canonical!(NodeBinding { 1: pool, 2: attributes, 3: tenants });

impl NodeBinding {
    /// Maximum encoded size of a binding. It is part of the node's certificate, and thus of every handshake.
    pub const BYTES_MAX: usize = 8 * 1024;

    /// Replaces the settings that `mask` selects with those of `update`.
    pub fn with_update(mut self, update: &NodeBinding, mask: &UpdateMask) -> NodeBinding {
        mask.copy("pool", &update.pool, &mut self.pool);
        mask.copy_map("attributes", &update.attributes, &mut self.attributes);
        mask.copy("tenants", &update.tenants, &mut self.tenants);
        self
    }

    /// Returns whether an attribute describes the agent itself, so that an operator cannot set it.
    pub fn is_agent_attribute(name: &str) -> bool {
        AGENT_ATTRIBUTE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Overrides the facts that an agent has reported.
    pub fn apply_to(&self, facts: &mut NodeFacts) {
        facts.attributes.retain(|name, _| {
            DETECTED_ATTRIBUTES.contains(&name.as_str()) || NodeBinding::is_agent_attribute(name)
        });
        facts.attributes.extend(self.attributes.clone());
        facts.attributes.insert(POOL_ATTRIBUTE.to_owned(), self.pool.clone());
        facts.tenants.clone_from(&self.tenants);
    }
}

/// What an agent join token grants besides the right to join under an unused name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JoinTerms {
    /// The only name under which the token can join. It may belong to an existing node, whose certificate is
    /// then replaced.
    pub node: Option<String>,
    /// The binding of the nodes that join with the token.
    pub binding: Option<NodeBinding>,
}

canonical!(JoinTerms { 1: node, 2: binding });
