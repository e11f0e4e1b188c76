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

mod config;
mod key;

mod error;

mod backoff;
mod endpoint;
mod pool;
// Public only for the simulation, which sends its requests in the same way.
#[doc(hidden)]
pub mod round;
mod status;

mod client;

mod pages;
mod run_ref;

mod backfill;
mod encoded;
mod entry;
mod validation;
mod jobs;
mod events;
mod lineage;
mod nodes;
mod node_pools;
mod notices;
mod operator;
mod recovery;
mod runs;
mod audit;
mod search;
mod secrets;
mod tenants;
mod placement;
mod tokens;
mod upgrades;
mod visits;
mod volumes;
mod folder;
mod text;

mod follow;
mod log_text;
mod logs;
mod watch;

pub use backfill::{Backfill, BackfillMode};
pub use client::Client;
pub use config::Config;
pub use encoded::Repeat;
pub use entry::JoinedServer;
pub use error::{Error, Missing, Refusal, Tried, Violation};
pub use folder::Folder;
pub use follow::{Followed, RunResult};
pub use jobs::{Submit, Submitted};
pub use key::{NotAKey, RequestKey};
pub use lineage::{Repair, Steer};
pub use log_text::{LogDecoder, LogText};
pub use logs::{LogFrom, LogPiece, LogQuery, LogStream, Logs};
pub use notices::NoticeFilter;
pub use operator::{AddedMember, KeepChange};
pub use pages::Pages;
pub use recovery::Snapshot;
pub use run_ref::RunRef;
pub use runs::{Retry, RunFilter, TaskFilter};
pub use text::{parse_spec, with_spec_dir};
pub use tokens::{Access, draw_token};
pub use validation::{Validation, too_large};
pub use visits::{Exec, FileDepth, FilePiece, Files, Program, ProgramInput, ProgramOutput, TaskAt};
pub use watch::{RunWatch, WatchFilter, Watched};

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
