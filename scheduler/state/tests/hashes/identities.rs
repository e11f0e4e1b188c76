//! Hash examples for node identities and re-encrypted secrets.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DrainRequest, IdentityChange, NodeJoin, ReencryptedValue, UpdateMask};
use berth_types::encoding::Bytes;
use berth_types::id::TokenHash;
use berth_types::model::{
    CertificateClaims, CertificateSerial, JoinTerms, NodeBinding, NodeCertificate, NodeFacts, NodeIdentity,
};
use berth_types::time::Timestamp;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let serial = CertificateSerial { join: 1, renewals: 2 };
    let certificate = NodeCertificate { serial, expires: Timestamp(3), authority: 4 };
    let attributes = [("zone".into(), "a".into())].into();
    let binding = Some(NodeBinding { pool: "p".into(), attributes, tenants: ["acme".into()].into() });

    hashes.add(
        "node-identity",
        &NodeIdentity {
            certificate: Some(certificate),
            renewing: true,
            revoked: true,
            binding: binding.clone(),
            token: Some(TokenHash(5)),
            has_left: true,
        },
    );
    hashes.add("certificate-claims", &CertificateClaims { serial, binding: binding.clone() });
    hashes.add("join-terms", &JoinTerms { node: Some("n".into()), binding: binding.clone() });
    hashes.add("bound-facts", &NodeFacts { tenants: ["acme".into()].into(), ..NodeFacts::default() });
    hashes.add("joined", &Reply::Joined { serial });

    let join = NodeJoin {
        expires: Timestamp(1),
        authority: 2,
        may_replace: true,
        binding: binding.clone(),
        token: Some(TokenHash(3)),
    };
    let changes = [
        IdentityChange::Join(join),
        IdentityChange::Renew,
        IdentityChange::Confirm { certificate, binding: binding.clone() },
        IdentityChange::Bind { binding, mask: UpdateMask::all() },
        IdentityChange::Revoke,
        IdentityChange::BeginLeave(DrainRequest { stop_after: None, force: true }),
        IdentityChange::Leave,
    ];
    hashes.add_all(
        "change-identity",
        &changes.map(|change| Command::ChangeIdentity { node: "n".into(), change }),
    );

    let ciphertext = Bytes(vec![1, 2]);
    let value = ReencryptedValue { tenant: "acme".into(), name: "db".into(), replaces: 3, ciphertext };
    hashes.add("reencrypt-secrets", &Command::ReencryptSecrets(vec![value]));
}
