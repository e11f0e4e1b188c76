//! Reads untrusted tar archives and compressed streams, for images and for transfers (`docs/design/sandbox.md`).

pub mod compression;
pub mod tar;
