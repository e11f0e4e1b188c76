//! Integration tests for `berth-transfer`, built as one executable. Each module that needs an external server
//! documents the environment variable that enables it.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]

mod archives;
mod backups;
mod connectors;
mod corruption;
mod credentials;
mod databases;
mod deliveries;
mod file_formats;
mod files;
mod final_status;
mod histories;
mod http_sources;
mod matrix;
mod objects;
mod pages;
mod patterns;
mod privacy;
mod queues;
mod releases;
mod remote;
mod round_trip_files;
mod round_trip_tables;
mod search;
mod service_errors;
mod sftp;
mod support;
mod table_stores;
mod tables;
