//! What the tests share: running the binary, starting servers, and clients that check results independently.
//!
//! ```ignore
//! let Some(azurite) = Azurite::start()? else { return Ok(()) };
//! let workspace = Workspace::new()?;
//! workspace.connect("lake", &azurite.account().connection())?;
//! workspace.write("in/a", "1")?;
//! workspace.run("from $DIR/in/\nto az://lake/raw/\n")?.expect(exit::OK, "complete: 1 file")?;
//! ensure!(azurite.account().get("raw/a")?.body == b"1");
//! ```

#![allow(dead_code, unused_imports, reason = "not every helper has a test yet")]

mod azurite;
mod certificates;
mod client;
mod cloud;
pub(crate) mod documents;
pub(crate) mod exit;
mod gcs;
mod seaweedfs;
mod server;
mod sshd;
mod workspace;

pub(crate) use azurite::{AzureAccount, Azurite, AzuriteOptions};
pub(crate) use certificates::{PrivateCa, ServerFiles};
pub(crate) use client::{ObjectStore, Reply, stdout_of};
pub(crate) use cloud::{Scratch, Variables};
pub(crate) use gcs::FakeGcs;
pub(crate) use seaweedfs::SeaweedFs;
pub(crate) use server::{Server, wait_for};
pub(crate) use sshd::Sshd;
pub(crate) use workspace::{Run, Workspace, random_bytes};
