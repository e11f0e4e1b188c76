//! Generates the list of web UI files to embed in the binary.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const EMBEDDED_EXTENSIONS: [&str; 4] = ["js", "css", "svg", "txt"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=ui");
    let mut list = String::new();
    add_entries(Path::new("ui"), &mut list)?;
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("files.rs"), format!("&[{list}]"))?;
    Ok(())
}

/// Appends a Rust tuple of URL path and content for each file to embed below `dir`.
fn add_entries(dir: &Path, list: &mut String) -> io::Result<()> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();

    for path in paths {
        if path.metadata()?.is_dir() {
            add_entries(&path, list)?;
        } else if is_embedded(&path) {
            let name = format!("/{}", path.display());
            list.push_str(&format!(
                "({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {name:?}))),\n"
            ));
        }
    }
    Ok(())
}

fn is_embedded(path: &Path) -> bool {
    let Some(extension) = path.extension() else { return false };
    EMBEDDED_EXTENSIONS.iter().any(|known| extension == *known)
}
