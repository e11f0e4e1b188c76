//! Nodes, pools, and how tenants share their resources.

mod containers;
mod disk_quota;
mod fair_shares;
mod hostnames;
mod huge_pages;
mod lifecycle;
mod pools;
mod shutdown;
