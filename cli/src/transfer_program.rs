//! Locates the `berth-transfer` program, and passes this user's local connections to it.

use std::fs;
use std::path::{Path, PathBuf};

use berth_types::job_spec::STORES;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts;

/// The program that copies, if it is beside this one.
pub(crate) fn program() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok()?.with_file_name("berth-transfer");
    beside.is_file().then_some(beside)
}

pub(crate) fn needed() -> Result<PathBuf, Failure> {
    program().ok_or_else(|| {
        Failure::new(Exit::NotFound, None, "the program berth-transfer is not beside this one")
            .help("cargo build -p berth-transfer, with the same profile as berth")
    })
}

/// Where this user's own connections are, each in a file.
pub(crate) fn local_dir() -> Result<PathBuf, Failure> {
    let none = || Failure::other("there is no home directory to keep connections in: set HOME");
    Ok(contexts::path().ok_or_else(none)?.with_file_name("connections"))
}

/// Puts this user's connections that these places name into a directory. They are links, so that a copy that is killed
/// leaves no key there.
pub(crate) fn lend(places: &[&str], dir: &Path) -> Result<(), Failure> {
    let addresses = places.iter().filter_map(|place| place.split_once("://"));
    let in_stores = addresses.filter(|(scheme, _)| STORES.contains(scheme));
    let names = in_stores.filter_map(|(_, rest)| rest.split('/').next());
    names.filter(|name| !name.is_empty()).try_for_each(|name| lend_one(name, dir))
}

pub(crate) fn lend_one(name: &str, dir: &Path) -> Result<(), Failure> {
    let missing = |_| {
        let message = format!("you have no connection `{name}` on this machine");
        let help = format!("berth connection set {name} --local --account ACCOUNT");
        Failure::new(Exit::NotFound, None, message).help(help)
    };
    let own = fs::canonicalize(local_dir()?.join(name)).map_err(missing)?;
    let link = dir.join(format!("{name}.connection"));
    if !link.exists() {
        std::os::unix::fs::symlink(own, link)?;
    }
    Ok(())
}
