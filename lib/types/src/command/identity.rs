//! Changes to node identities, and the re-encryption of secrets.

use crate::command::{DrainRequest, UpdateMask};
use crate::encoding::Bytes;
use crate::encoding::canonical::canonical;
use crate::id::TokenHash;
use crate::model::{NodeBinding, NodeCertificate};
use crate::time::Timestamp;

/// A change to the [`NodeIdentity`](crate::model::NodeIdentity) of one node name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentityChange {
    /// Allocates the serial of a joining host's certificate, which invalidates all earlier certificates.
    Join(NodeJoin),
    /// Records that a server is about to issue the successor of the node's certificate.
    Renew,
    /// Records that the node has used a newer certificate than the recorded one. `binding` comes from the
    /// certificate, and is used only if the node joined after the backup that the cluster was restored from.
    Confirm { certificate: NodeCertificate, binding: Option<NodeBinding> },
    /// Creates or updates the binding. `None` removes it, regardless of the mask.
    Bind { binding: Option<NodeBinding>, mask: UpdateMask },
    /// Revokes the certificate and stops placing tasks on the node.
    Revoke,
    /// Drains the node at its own request, which cannot relax a drain that is in progress.
    BeginLeave(DrainRequest),
    /// Removes a drained node at its own request, revokes its certificate and frees its name.
    Leave,
}

canonical!(enum IdentityChange {
    1: Join(join),
    2: Renew,
    3: Confirm { 1: certificate, 2: binding },
    4: Bind { 1: binding, 2: mask },
    5: Revoke,
    6: BeginLeave(drain),
    7: Leave,
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeJoin {
    /// The expiry of the certificate that will be issued.
    pub expires: Timestamp,
    /// The fingerprint of the CA that will issue it.
    pub authority: u128,
    /// Whether the host is entitled to the name even if a node has it.
    pub may_replace: bool,
    /// With `may_replace`, `None` keeps the name's binding.
    pub binding: Option<NodeBinding>,
    /// The token that the host has presented, if any.
    pub token: Option<TokenHash>,
}

canonical!(NodeJoin { 1: expires, 2: authority, 3: may_replace, 4: binding, 5: token });

/// One current or previous value of a secret, encrypted with a newer key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReencryptedValue {
    pub tenant: String,
    pub name: String,
    /// The fingerprint of the ciphertext to replace. If the secret no longer has it, nothing changes.
    pub replaces: u128,
    pub ciphertext: Bytes,
}

canonical!(ReencryptedValue { 1: tenant, 2: name, 3: replaces, 4: ciphertext });
