//! Tests of nodes, tokens and blobs.

mod blobs;
mod nodes;
mod tokens;
