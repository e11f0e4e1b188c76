//! Where the links of Markdown files lead on the site.

pub(crate) const HOME: &str = "index.html";

#[derive(Debug)]
pub(crate) enum Target {
    /// A path from the root of the site, perhaps with `#` and an anchor.
    Site(String),
    /// A path from the root of the repository. The site does not have that file.
    Repository(String),
    Web(String),
}

impl Target {
    /// Follows a link that stands in the file `source`.
    pub(crate) fn of(link: &str, source: &str) -> Target {
        if link.contains(':') {
            return Target::Web(link.to_owned());
        }
        let (path, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
        let whole =
            if path.is_empty() { format!("docs/{source}") } else { format!("docs/{source}/../{path}") };
        let mut parts = Vec::new();
        for part in whole.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()),
                name => parts.push(name),
            }
        }
        let path = parts.join("/");
        match path.strip_prefix("docs/") {
            Some(below) => Target::Site(page_of(below) + anchor),
            None => Target::Repository(path),
        }
    }
}

/// The page that shows a Markdown file or a folder.
pub(crate) fn page_of(source: &str) -> String {
    match source.strip_suffix(".md") {
        Some(stem) if stem.ends_with("README") => index_beside(source),
        Some(stem) => format!("{stem}.html"),
        None => format!("{source}/{HOME}"),
    }
}

/// The page of the folder that has this file.
pub(crate) fn index_beside(path: &str) -> String {
    format!("{}{HOME}", path.trim_end_matches(|c| c != '/'))
}

/// The way from a page to the root of the site.
pub(crate) fn root_from(path: &str) -> String {
    "../".repeat(path.matches('/').count())
}
