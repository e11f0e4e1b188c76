//! `cargo run -p berth-site -- DIR` writes the site into a folder.
#![allow(clippy::print_stderr, reason = "a tool for people at a terminal")]

use std::path::Path;
use std::process::ExitCode;
use std::{env, fs, io};

fn main() -> ExitCode {
    let Some(folder) = env::args().nth(1).filter(|folder| !folder.starts_with('-')) else {
        eprintln!("usage: cargo run -p berth-site -- DIR");
        return ExitCode::FAILURE;
    };
    if let Err(error) = write(Path::new(&folder)) {
        eprintln!("cannot write the site to {folder}: {error}");
        return ExitCode::FAILURE;
    }
    eprintln!("open {folder}/index.html");
    ExitCode::SUCCESS
}

fn write(folder: &Path) -> io::Result<()> {
    berth_site::files().into_iter().try_for_each(|(path, text)| {
        let path = folder.join(path);
        fs::create_dir_all(path.parent().unwrap_or(folder))?;
        fs::write(path, text)
    })
}
