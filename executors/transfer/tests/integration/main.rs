//! Integration tests for `berth-transfer`, built as one executable. Each module that needs an external server
//! documents the environment variable that enables it.

mod backups;
mod corruption;
mod credentials;
mod databases;
mod files;
mod final_status;
mod http_sources;
mod sftp;
mod support;
mod tables;
