//! The Rust SDK for Berth: submit jobs, wait for and watch runs, and read logs.
//!
//! ```text
//!   Client ──> endpoints: server-a:7070   server-b:7070   server-c:7070
//!     │        round-robin failover with backoff; writes are retried with the same idempotency key
//!     ├ jobs, runs, nodes, tenants, operator     unary calls
//!     └ watch, follow, wait, logs                streams that resume on another server
//! ```
//!
//! A [`Client`] connects lazily and fails over automatically. A server that is down, frozen, partitioned or
//! leaderless only adds latency, up to [`Config::deadline`]. Retries never apply a write twice, because every write
//! carries an [`IdempotencyKey`]. If the retries are exhausted, the client returns a typed [`Error`].
//! Waits, watches and followed logs have no deadline once a server has responded: see [`Client::reconnecting`].
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use berth_client::{Client, Config, Submit};
//!
//! let client = Client::connect(Config::new(["127.0.0.1:7070"]))?;
//! let spec = client.parse_spec("hello.yaml", r#"
//! apiVersion: berth/v1
//! kind: Job
//! name: hello
//! tenant: default
//! tasks:
//!   - name: greet
//!     exec: { command: ["echo", "hello"] }
//!     resources: { cpu: 100m, memory: 32Mi }
//! "#).await?;
//! let submitted = client.submit(Submit::spec(spec).start()).await?;
//! let result = client.wait(submitted.run.as_deref().expect("a run was started")).await?;
//! println!("{}", result.run.status());
//! # Ok(())
//! # }
//! ```
//!
//! This crate contains no scheduling logic and no CLI-specific code. It stores nothing on disk and does not read
//! environment variables, except for those that locate the host's trust store.
//!
//! # Compatibility
//!
//! A program that follows the documentation keeps working with later versions, unless Berth's `CHANGELOG.md` has its
//! upgrade step. `docs/reference/api.md` in the Berth repository has the details.

mod channels;
mod client;
mod error;
// Public only so that the simulation can use the same retry logic.
#[doc(hidden)]
pub mod retry;

mod access;
mod blobs;
mod calendars;
mod history;
mod jobs;
mod logs;
mod nodes;
mod notifications;
mod operator;
mod runs;
mod semaphores;
mod services;
mod sso;
mod tasks;
mod tenants;
mod variables;

pub use access::{CreatedTokens, JoinTerms, SecretOptions, TokenOptions, generate_token, generate_token_for};
pub use channels::ChannelOptions;
pub use client::Client;
pub use client::config::Config;
pub use client::encoded::RetryMode;
pub use client::idempotency_key::{IdempotencyKey, ParseKeyError};
pub use client::pagination::Pages;
pub use error::{Error, ObjectKind, Rejection, ServerFailure, Violation};
pub use jobs::batch::{Backfill, BackfillMode, BatchAction, BatchFilter, Repair};
pub use jobs::spec::Validation;
pub use jobs::upload::Upload;
#[doc(hidden)]
pub use jobs::upload::selection::{Listing, git_command, list_files};
pub use jobs::{Submit, Submitted};
pub use logs::decoder::{LogDecoder, LogText};
pub use logs::{LogFrom, LogItem, LogQuery, LogStream, Logs};
pub use notifications::NotificationFilter;
pub use operator::RetentionUpdate;
#[doc(hidden)]
pub use operator::join::JoinedServer;
pub use operator::recovery::Snapshot;
pub use runs::RunRef;
pub use runs::follow::{RunResult, RunUpdates};
pub use runs::watch::{RunWatch, WatchFilter, WatchMessage};
pub use runs::{Cancel, Decision, Retry, RunFilter, TaskFilter};
#[doc(hidden)]
pub use sso::{SsoRedirect, SsoToken};
pub use tasks::{AttemptRef, Exec, FileItem, FileOptions, Files, Process, ProcessInput, ProcessOutput};
pub use variables::VariableUpdate;

/// The type of the field `update_mask` in requests.
pub use berth_api::FieldMask;
/// The type of [`Config::epoch`].
pub use berth_api::bearer::KnownEpoch;
#[doc(hidden)]
pub use berth_api::internal;
/// Conversions for the timestamps and durations in messages.
pub use berth_api::time;
/// The type of [`Config::dialer`].
pub use berth_api::tls::Dialer;
/// The protobuf messages of the API.
pub use berth_api::v1 as api;
