//! Reads untrusted tar archives and compressed streams, for images and for transfers (`docs/adr/0215`).

pub mod compression;
pub mod tar;
