//! Copies files between stores, so that a copy that was cut off goes on where it stopped, on any machine.
//!
//! The program gets a directory with an [`order`](order) and runs as a task like any other, so a fault or a hostile file harms
//! only that task. See [`copy`](copy) for how it works, and [`store`](store) for what a new store needs.

pub mod archive;
pub mod copy;
mod compressed;
mod sandbox;
mod digest;
pub mod fault;
mod gate;
mod generation;
mod http;
pub mod index;
pub mod options;
pub mod order;
pub mod perform;
mod pipe;
pub mod place;
pub mod progress;
pub mod remote;
pub mod select;
mod shell;
pub mod stop;
pub mod store;
mod table;
mod table_copy;
pub mod wait;
