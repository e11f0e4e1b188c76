//! Makes tables from the views that servers return. Pure: the same view and time give the same text.

pub(crate) mod job;
pub(crate) mod lineage;
pub(crate) mod node;
pub(crate) mod notification;
pub(crate) mod operator;
pub(crate) mod pool;
pub(crate) mod progress;
pub(crate) mod repair;
pub(crate) mod run;
pub(crate) mod search;
pub(crate) mod task;
pub(crate) mod tenant;
pub(crate) mod usage;
pub(crate) mod why;
