//! The glob patterns of `include` and `exclude`.

use globset::{Glob, GlobBuilder};

/// Parses a pattern for relative paths. `*` does not match across directories, but `**` does. A pattern
/// without `/` matches names at any depth, and one that ends in `/` matches everything below a directory.
pub fn glob(pattern: &str) -> Result<Glob, globset::Error> {
    let anywhere = if pattern.contains('/') { pattern.to_owned() } else { format!("**/{pattern}") };
    let below = if anywhere.ends_with('/') { format!("{anywhere}**") } else { anywhere };
    GlobBuilder::new(below.trim_start_matches("./").trim_start_matches('/')).literal_separator(true).build()
}
