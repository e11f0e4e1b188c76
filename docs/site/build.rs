//! Generates the lists of Markdown files and images under `docs/` to embed in the binary.

use std::path::{Path, PathBuf};
use std::{env, fs};

type Result = std::result::Result<(), Box<dyn std::error::Error>>;

const DOCS: &str = "..";

fn main() -> Result {
    println!("cargo:rerun-if-changed={DOCS}");
    let mut sources = String::new();
    let mut images = String::new();
    add(Path::new(DOCS), &mut sources, &mut images)?;

    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("sources.rs"), format!("&[{sources}]"))?;
    fs::write(out.join("images.rs"), format!("&[{images}]"))?;
    Ok(())
}

fn add(dir: &Path, sources: &mut String, images: &mut String) -> Result {
    let mut entries = fs::read_dir(dir)?.collect::<std::io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::path);
    for path in entries.iter().map(fs::DirEntry::path) {
        if path.metadata()?.is_dir() {
            add(&path, sources, images)?;
            continue;
        }

        let name = path.strip_prefix(DOCS)?;
        let file = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?})");
        match path.extension().and_then(std::ffi::OsStr::to_str) {
            Some("md") => sources.push_str(&format!("({name:?}, include_str!({file})),\n")),
            Some("png" | "svg") => images.push_str(&format!("({name:?}, include_bytes!({file})),\n")),
            _ => {}
        }
    }
    Ok(())
}
