//! Man pages for the packages, made from the texts of `--help`.

use std::fs;
use std::path::Path;

use clap::CommandFactory as _;

use crate::args::Cli;
use crate::examples;
use crate::exit::Exit;
use crate::failure::Failure;

/// Writes a page for each command, such as `berth-job-run.1`.
pub(crate) fn write(dir: &Path) -> Result<Exit, Failure> {
    fs::create_dir_all(dir)?;
    clap_mangen::generate_to(examples::add(Cli::command()), dir)?;
    Ok(Exit::Ok)
}
