//! Resolves Markdown links to site paths.

pub(crate) const HOME: &str = "index.html";

#[derive(Debug)]
pub(crate) enum Target {
    /// A path relative to the site root, with an optional `#anchor`.
    Site(String),
    /// A path relative to the repository root, for a file that is not part of the site.
    Repository(String),
    Web(String),
}

impl Target {
    /// Resolves a link found in the file `source`.
    pub(crate) fn resolve(link: &str, source: &str) -> Target {
        if link.contains(':') {
            return Target::Web(link.to_owned());
        }
        let (path, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
        let joined =
            if path.is_empty() { format!("docs/{source}") } else { format!("docs/{source}/../{path}") };
        let mut parts = Vec::new();
        for part in joined.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()),
                name => parts.push(name),
            }
        }
        let path = parts.join("/");
        match path.strip_prefix("docs/") {
            Some(relative) => Target::Site(page_path(relative) + anchor),
            None => Target::Repository(path),
        }
    }
}

/// Returns the site path for a Markdown file, an image or a directory.
pub(crate) fn page_path(source: &str) -> String {
    match source.strip_suffix(".md") {
        Some(stem) if stem.ends_with("README") => parent_index(source),
        Some(stem) => format!("{stem}.html"),
        None if matches!(source.rsplit_once('.'), Some((_, "png" | "svg"))) => source.to_owned(),
        None => format!("{source}/{HOME}"),
    }
}

/// Returns the index page of the directory that contains `path`.
pub(crate) fn parent_index(path: &str) -> String {
    format!("{}{HOME}", path.trim_end_matches(|c| c != '/'))
}

/// Returns the relative path from a page to the site root.
pub(crate) fn root_from(path: &str) -> String {
    "../".repeat(path.matches('/').count())
}
