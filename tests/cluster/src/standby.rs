//! A cluster with a standby site.

mod switchover;
