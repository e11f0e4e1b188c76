//! Tenants, nodes, pools, access control and blobs.

mod access;
pub mod blobs;
mod certificates;
mod invariants;
mod level;
mod nodes;
mod pools;
mod queries;
pub mod quota;
mod guarantee;
mod resources;
mod rewind;
mod secrets;
mod tables;
mod tenants;
#[cfg(test)]
mod tests;
mod variables;

pub use self::certificates::CertificateStatus;

pub(crate) use self::access::{
    create_token, erase_token, record_audit_event, record_token_use, require_auth, revoke_token_only,
    revoke_token_tree,
};
pub(crate) use self::blobs::commands::{
    collect_blobs, commit_blobs, erase_blob, reserve_blobs, set_blob_space,
};
pub(crate) use self::blobs::{check_upload, hold_blob, hold_upload, release_blobs, release_one_blob};
pub use self::guarantee::Shortage;
pub(crate) use self::invariants::{check_cluster, epochs_and_reports_are_monotonic};
pub(crate) use self::level::raise_level;
pub(crate) use self::nodes::disconnect::{
    abandon_expired_attempts, evacuate, lose_node, set_maintenance, set_stop_after,
};
pub(crate) use self::nodes::grace::record_term;
pub(crate) use self::nodes::identity::change_identity;
pub(crate) use self::nodes::{
    admit_node, cordon_node, declare_dead, record_reports, register_node, remove_node, request_drain,
    set_recovery_state,
};
pub(crate) use self::pools::commands::{apply_pool, delete_pool, scale};
pub(crate) use self::pools::set_packing;
pub(crate) use self::quota::Quota;
pub(crate) use self::resources::{intern_resources, release_resource, release_resources, retain_resource};
pub(crate) use self::rewind::rewind_cluster;
pub use self::secrets::UsePeriod;

pub(crate) use self::secrets::{
    NewSecret, delete_secret, erase_retired_values, erase_secret, forget_secret_values, reencrypt_secrets,
    set_secret,
};
pub(crate) use self::tables::{OwnIndexes, OwnTables};
pub(crate) use self::tenants::deletion::{
    confirm_erasures, has_unerased_children, keys_of, mark_deleted, mark_erased, release_name,
};
pub(crate) use self::tenants::{add_default_tenant, apply_tenants, count_grants};
pub(crate) use self::variables::{delete_variable, erase_variable, pass_down, set_variable};
