//! Tests of nodes, tokens, blobs and partial updates.

mod blobs;
mod nodes;
mod secrets;
mod tokens;
mod updates;
