//! Examples of what outlasts a secret or a tenant's move.

use berth_types::command::Command;
use berth_types::encoding::Bytes;
use berth_types::id::{TenantHandle, TenantId};
use berth_types::model::{AuditEvent, AuditPart, RetiredValues, TenantDay, UsageCut};
use berth_types::time::Timestamp;

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    hashes.add(
        "retired values",
        &RetiredValues { ciphertexts: vec![Bytes(vec![1])], at: Timestamp(2), since: Timestamp(0) },
    );
    hashes.add(
        "forget-secret-values",
        &Command::ForgetSecretValues(vec![((TenantHandle(1), "key".into()), 2)]),
    );

    let guarantees = TenantDay { preempted: 3, ..TenantDay::default() };
    let cut =
        UsageCut { ancestors: vec![TenantHandle(1)], allocated: [("cpu".into(), 2)].into(), guarantees };
    hashes.add("usage cut", &cut);

    let part = AuditPart {
        tenant: "a".into(),
        tenant_id: Some(TenantId(1)),
        action: "b".into(),
        object: "c".into(),
        diff: vec!["d".into()],
    };
    hashes.add("audit event with parts", &AuditEvent { parts: vec![part], ..AuditEvent::default() });
}
