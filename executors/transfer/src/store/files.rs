//! File stores: file systems, object stores and web servers. Each is a [`Source`](super::Source), and all but
//! [`web`] are also a [`Sink`](super::Sink).

pub mod azure;
pub(crate) mod gcs;
pub(crate) mod hdfs;
pub mod local;
pub(super) mod objects;
pub mod s3;
pub mod sftp;
pub(super) mod walk;
pub mod web;
