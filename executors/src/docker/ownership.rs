//! Takes back the files that containers have created as other users. An agent that is not root could neither read nor
//! delete them, so it has the engine run Berth's init as root to change their owner.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bollard::models::{ContainerCreateBody, HostConfig};
use nix::unistd::Uid;
use tokio::task::spawn_blocking;

use super::container::volumes::bind;
use super::engine::{self, Engine};
use crate::container::init;
use crate::networks::Firewall;

/// The name of the image that has only the init.
const IMAGE: &str = "berth-init";
/// Where the helper sees the directory, and the parent whose owner it gives to the files.
const FILES: &str = "/files";
const PARENT: &str = "/parent";

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whose files are taken back.
#[derive(Debug, Clone, Copy)]
pub(super) enum Owners {
    All,
    /// For a directory that other containers may still use. Unlike other users, root keeps its access.
    Root,
}

/// Makes everything in `dir` belong to this process's user, with the help of the default engine. Does nothing if that
/// is root or owns everything. A failure is logged.
pub async fn restore_ownership_with_default_engine(dir: &Path) {
    if has_foreign_files(dir, Owners::All).await {
        let (engine, connection) =
            Engine::new(&super::default_host(), Firewall::new("", Vec::new(), Vec::new()), true);
        connection.probe().await;
        restore_ownership(&engine, dir, Owners::All).await;
    }
}

/// Like [`restore_ownership_with_default_engine`], for a connected engine. The parent of `dir` must belong to this process's user.
pub(super) async fn restore_ownership(engine: &Engine, dir: &Path, owners: Owners) {
    if has_foreign_files(dir, owners).await
        && let Err(error) = Box::pin(run_helper(engine, dir, owners)).await
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot take back the files of a container");
    }
}

async fn has_foreign_files(dir: &Path, owners: Owners) -> bool {
    let own = Uid::effective();
    if own.is_root() {
        return false;
    }
    let is_foreign = move |file: &fs::Metadata| match owners {
        Owners::All => file.uid() != own.as_raw(),
        Owners::Root => file.uid() == 0,
    };

    let mut pending: Vec<PathBuf> = vec![dir.to_owned()];
    let search = move || {
        while let Some(path) = pending.pop() {
            let Ok(file) = path.symlink_metadata() else { continue };
            // The init's markers are empty, so the agent can delete them as they are.
            if is_foreign(&file) && !super::container::init::is_marker(&path) {
                return true;
            }
            if file.is_dir() {
                pending.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        false
    };
    spawn_blocking(search).await.expect("the blocking task does not panic")
}

async fn run_helper(engine: &Engine, dir: &Path, owners: Owners) -> Result<(), Error> {
    static COUNT: AtomicU64 = AtomicU64::new(0);

    let dir = dir.canonicalize()?;
    let parent = dir.parent().unwrap_or(&dir);
    let owners = match owners {
        Owners::All => "all",
        Owners::Root => "root",
    };
    let body = ContainerCreateBody {
        image: Some(helper_image(engine).await?),
        cmd: Some(["/init", "own", owners, PARENT, FILES].map(str::to_owned).into()),
        host_config: Some(HostConfig {
            network_mode: Some("none".to_owned()),
            mounts: Some(vec![bind(&dir, FILES.as_ref(), false), bind(parent, PARENT.as_ref(), true)]),
            auto_remove: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    };

    let name = format!("berth-own-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    engine.create(&name, body).await?;
    engine.start(&name).await?;
    engine.wait(&name).await;
    Ok(())
}

/// Returns the name of the helper's image, and creates it if necessary.
async fn helper_image(engine: &Engine) -> Result<String, Error> {
    // This turns `sha256:HEX` into `berth-init:HEX`, so that each version of the init has its own tag.
    let name = berth_shim::image::digest_of(init::PROGRAM).replace("sha256", IMAGE);
    if engine.image(&name).await?.is_none() {
        let mut header = tar::Header::new_gnu();
        header.set_size(init::PROGRAM.len() as u64);
        header.set_mode(0o755);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "init", init::PROGRAM)?;
        engine.import(&name, archive.into_inner()?).await?;
    }
    Ok(name)
}
