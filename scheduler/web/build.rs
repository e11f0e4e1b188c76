//! Lists the files of `page/`, so that they become part of the program as they are.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=page");
    let mut list = String::new();
    add(Path::new("page"), &mut list)?;
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("files.rs"), format!("&[{list}]"))?;
    Ok(())
}

fn add(folder: &Path, list: &mut String) -> io::Result<()> {
    let mut paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        if path.is_dir() {
            add(&path, list)?;
        } else if path
            .extension()
            .is_some_and(|ending| ["js", "css", "svg", "txt"].iter().any(|known| ending == *known))
        {
            let name = format!("/{}", path.display());
            list.push_str(&format!(
                "({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {name:?}))),\n"
            ));
        }
    }
    Ok(())
}
