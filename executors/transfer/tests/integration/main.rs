//! Integration tests of the `berth-transfer` program, in one executable. Tests that need a server name its variable.

mod backups;
mod corruption;
mod databases;
mod final_status;
mod sftp;
