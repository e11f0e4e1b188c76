//! The names of compressed files.

const EXTENSIONS: [&str; 4] = [".gz", ".zst", ".bz2", ".xz"];

/// Returns the name without its compression extension, or `None` for an uncompressed file or an archive.
pub fn inner_name(name: &str) -> Option<&str> {
    EXTENSIONS
        .iter()
        .find_map(|extension| name.strip_suffix(extension))
        .filter(|inner| !inner.ends_with(".tar"))
}
