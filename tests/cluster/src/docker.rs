//! Jobs that run in a real Docker engine.

pub(crate) mod containers;
mod example_images;
