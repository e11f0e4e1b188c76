//! Subcommands that administer a cluster: nodes, pools, servers and the web UI.

mod binding;
pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod pool;
pub(crate) mod ui;
