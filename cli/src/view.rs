//! Renders server responses as tables and text. Rendering is pure: the output depends only on the response
//! and the current time.

pub(crate) mod batch;
pub(crate) mod control;
pub(crate) mod erasure;
pub(crate) mod image;
pub(crate) mod job;
pub(crate) mod lineage;
pub(crate) mod node;
pub(crate) mod notification;
pub(crate) mod operator;
pub(crate) mod pool;
pub(crate) mod progress;
pub(crate) mod run;
pub(crate) mod search;
pub(crate) mod service;
pub(crate) mod task;
pub(crate) mod tenant;
pub(crate) mod usage;
pub(crate) mod why;
