//! The Rust SDK of Berth: submit jobs, wait for them, watch them and read their logs from a program.
//!
//! ```text
//!   Client ── ask ──> endpoints: http://a:7070   http://b:7070   http://c:7070
//!     │        └ goes round them with a backoff, repeats writes under the same key
//!     ├ jobs, runs, nodes, tenants, operator     one question, one answer
//!     └ watch, follow, wait, logs                streams that go on at another server
//! ```
//!
//! A [`Client`] connects at its first request, and tries other servers by itself. A server that is down,
//! frozen, cut off or without a leader costs time, up to [`Config::deadline`]. It never causes a second
//! execution, because every write carries a [`RequestKey`]. If retries do not help, the client returns a
//! typed [`Error`].
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use berth_client::{Client, Config, Submit};
//!
//! let client = Client::connect(Config::new(["http://127.0.0.1:7070"]))?;
//! let spec = berth_client::parse_spec("hello.yaml", r#"
//! apiVersion: berth/v1
//! kind: Job
//! name: hello
//! tenant: default
//! tasks:
//!   - name: greet
//!     exec: { command: ["echo", "hello"] }
//!     resources: { cpu: 100m, memory: 32Mi }
//! "#)?;
//! let submitted = client.submit(Submit::spec(spec).start()).await?;
//! let result = client.wait(submitted.run.as_deref().expect("it was started")).await?;
//! println!("{}", result.reason);
//! # Ok(())
//! # }
//! ```
//!
//! This crate makes no decisions for the servers, keeps no state on disk, and does not read the environment.
//! It has nothing that only the command line needs.

mod client;
mod error;
// Public only for the simulation, which sends its requests in the same way.
#[doc(hidden)]
pub mod round;

mod access;
mod jobs;
mod logs;
mod nodes;
mod notifications;
mod operator;
mod runs;
mod tasks;
mod tenants;

pub use access::{Access, draw_token};
pub use client::Client;
pub use client::config::Config;
pub use client::encoded::Repeat;
pub use client::pagination::Pages;
pub use client::request_key::{NotAKey, RequestKey};
pub use error::{Error, Missing, Refusal, Tried, Violation};
pub use jobs::backfill::{Backfill, BackfillMode};
pub use jobs::lineage::{Repair, Steer};
pub use jobs::spec::{Validation, too_large};
pub use jobs::spec::{parse_spec, with_spec_dir};
pub use jobs::upload::Folder;
pub use jobs::{Submit, Submitted};
pub use logs::decoder::{LogDecoder, LogText};
pub use logs::{LogFrom, LogPiece, LogQuery, LogStream, Logs};
pub use notifications::NoticeFilter;
pub use operator::join::JoinedServer;
pub use operator::recovery::Snapshot;
pub use operator::{AddedMember, KeepChange};
pub use runs::RunRef;
pub use runs::follow::{Followed, RunResult};
pub use runs::watch::{RunWatch, WatchFilter, Watched};
pub use runs::{Retry, RunFilter, TaskFilter};
pub use tasks::{Exec, FileDepth, FilePiece, Files, Program, ProgramInput, ProgramOutput, TaskAt};

/// For [`Config::epoch`].
pub use berth_proto::bearer::KnownEpoch;
/// The messages in which servers describe jobs, runs, nodes and tenants.
pub use berth_proto::v1 as api;
/// The keys of agents and servers.
pub use berth_tls::{Keys, OwnKey, Who};
/// The spec of a job, for [`Submit::spec`].
pub use berth_types::job_spec::JobSpec;
/// What a caller may do.
pub use berth_types::model::{NoSuchRole, Role};
/// Why something ended or waits.
pub use berth_types::reason::{EndReason, WaitReason};
