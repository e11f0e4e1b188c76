//! Frees disk space in the background: enforces the tenants' disk quotas, and removes the directories of old runs
//! and the files of erased tenants.

pub(crate) mod disk_quota;
pub(crate) mod disks;
pub(crate) mod erasure;
pub(crate) mod run_dirs;
