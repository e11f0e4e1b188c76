//! Services.

mod health;
mod prometheus;
