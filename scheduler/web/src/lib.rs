//! The web UI and the REST API.
//!
//! ```text
//!   browser, curl ──> listener ──> gateway (axum router) ──> auth: origin check, session or token
//!                                     ├──> assets (web UI, docs), openapi
//!                                     └──> rest ──> berth-client ── gRPC ──> a server
//! ```
//! This crate is an ordinary API client. It never reads the state and makes no authorization decisions.

#![forbid(unsafe_code)]

mod assets;
mod auth;
mod body;
mod config;
mod error;
mod gateway;
mod listener;
mod openapi;
mod response;
mod rest;

pub use auth::LoginMethods;
pub use berth_tls::CertificateFiles;
pub use config::{Config, Error};
pub use listener::{Listener, WebUi};
pub use openapi::document as openapi_document;
