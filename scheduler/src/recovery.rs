//! Disaster recovery: the backup file format, restoring a cluster into a new epoch, and fencing off the servers of the
//! previous epoch (`docs/design/recovery.md#restore`). Also scheduled backups, and skipping a poison entry.

pub mod backup;
pub mod epoch_fencing;
pub mod restore;
pub mod scheduled_backups;
pub mod skip_entry;
