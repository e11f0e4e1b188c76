//! Generates the list of the Python SDK's source files to embed in the binary.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const SOURCES: &str = "../sdk/python/src";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut list = String::new();
    add(Path::new("berth"), &mut list)?;
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("python_sdk.rs"), format!("&[{list}]"))?;
    Ok(())
}

fn add(package: &Path, list: &mut String) -> io::Result<()> {
    let mut entries = fs::read_dir(Path::new(SOURCES).join(package))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = package.join(entry.file_name());
        // The generated gRPC code is only present in some checkouts, and job files do not need it.
        if entry.file_type()?.is_dir() && path != Path::new("berth/v1") {
            add(&path, list)?;
        } else if path.extension().is_some_and(|extension| extension == "py") {
            // Watching the directory would rebuild the binary whenever a wheel is built, which writes into it. A new
            // module is noticed through the module that imports it.
            println!("cargo:rerun-if-changed={}", entry.path().display());

            let file = format!("/{}", entry.path().display());
            list.push_str(&format!(
                "({path:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {file:?}))),\n"
            ));
        }
    }
    Ok(())
}
