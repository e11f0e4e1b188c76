//! `cargo run -p berth-site -- DIR` writes the site to a directory.
#![allow(clippy::print_stderr, reason = "command-line tool")]

use std::path::Path;
use std::process::ExitCode;
use std::{env, fs, io};

fn main() -> ExitCode {
    let Some(dir) = env::args().nth(1).filter(|dir| !dir.starts_with('-')) else {
        eprintln!("usage: cargo run -p berth-site -- DIR");
        return ExitCode::FAILURE;
    };
    if let Err(error) = write(Path::new(&dir)) {
        eprintln!("cannot write the site to {dir}: {error}");
        return ExitCode::FAILURE;
    }
    eprintln!("open {dir}/index.html");
    ExitCode::SUCCESS
}

fn write(dir: &Path) -> io::Result<()> {
    berth_site::files().into_iter().try_for_each(|(path, contents)| {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        fs::write(path, contents)
    })
}
