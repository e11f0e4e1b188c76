//! Jobs that run images, in the sandbox and in a real Docker engine.

pub(crate) mod containers;
mod example_images;
mod image_tools;
mod images;
