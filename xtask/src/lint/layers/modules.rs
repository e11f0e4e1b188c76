//! Checks that each top-level module of a crate refers only to the modules below it, which rules out import cycles.
//!
//! The check follows `mod` declarations from the crate's root, and finds the paths that start with `crate` or `super`,
//! including those in macros. It skips items under `#[cfg(test)]`, and cannot see method calls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use super::tokens::Token::{self, Group, Text};
use super::tokens::tokenize;

/// The order of a crate's top-level modules.
pub(super) struct Layers {
    /// The crate's root file, relative to the workspace.
    pub(super) root: &'static str,
    /// A module may refer only to those before it.
    pub(super) order: &'static [&'static str],
    /// Modules that may refer to any module, and that any module may refer to.
    pub(super) unrestricted: &'static [&'static str],
}

impl Layers {
    /// Describes each violation. `read` returns the content of a source file.
    pub(super) fn find_violations(
        &self,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> io::Result<Vec<String>> {
        let source = read(Path::new(self.root))?;
        let tokens = tokenize(&source);
        let reexports = find_reexports(&tokens);

        let mut found = Findings::default();
        found.scan(&tokens, &[]);
        let mut violations = self.compare_lists(&found.top_level);

        // Check the references of the file that was scanned last, and then scan the next one.
        let mut file = Path::new(self.root).to_owned();
        loop {
            while let Some((from, name)) = found.references.pop_first() {
                let is_module = found.top_level.contains(&name);
                let reexport = if is_module { None } else { reexports.get(name.as_str()) };
                let to = reexport.copied().unwrap_or(&name);
                if self.forbids(&from, to) {
                    violations.push(format!("{}: `{from}` must not refer to `{to}`", file.display()));
                }
            }

            let Some(module) = found.unread.pop() else { return Ok(violations) };
            file = Path::new(self.root).with_file_name(format!("{}.rs", module.join("/")));
            found.scan(&tokenize(&read(&file)?), &module);
        }
    }

    fn compare_lists(&self, declared: &BTreeSet<String>) -> Vec<String> {
        let listed: BTreeSet<_> =
            self.order.iter().chain(self.unrestricted).copied().map(String::from).collect();
        let unlisted =
            declared.difference(&listed).map(|name| format!("{}: `{name}` is not listed", self.root));
        let missing =
            listed.difference(declared).map(|name| format!("{}: `{name}` does not exist", self.root));
        unlisted.chain(missing).collect()
    }

    /// A glob import of the root is forbidden too, because it imports every module.
    fn forbids(&self, from: &str, to: &str) -> bool {
        let position = |name: &str| self.order.iter().position(|module| *module == name);
        let Some(own_layer) = position(from) else { return false };

        to == "*" || position(to).is_some_and(|layer| layer > own_layer)
    }
}

#[derive(Default)]
struct Findings {
    top_level: BTreeSet<String>,
    /// The paths of the modules whose files have yet to be scanned.
    unread: Vec<Vec<String>>,
    /// Pairs of a top-level module and a name in the crate's root that it refers to.
    references: BTreeSet<(String, String)>,
}

impl Findings {
    /// Records the submodules and the references in `tokens`, which belong to the module at the path `module`.
    fn scan(&mut self, mut tokens: &[Token<'_>], module: &[String]) {
        loop {
            tokens = match tokens {
                [] => return,
                [Text("#"), Group('[', attribute), rest @ ..] if *attribute == tokenize("cfg(test)") => {
                    // Skip the item, which ends at a separator or with its body.
                    let end = rest.iter().position(|token| matches!(token, Text(";" | ",") | Group('{', _)));
                    &rest[end.map_or(rest.len(), |end| end + 1)..]
                }
                // A file that is shared with another program cannot refer to this crate's modules.
                [Text("#"), Group('[', attribute), Text("mod"), Text(_), Text(";"), rest @ ..]
                    if attribute.first() == Some(&Text("path")) =>
                {
                    rest
                }
                [Text("mod"), Text(name), body @ (Text(";") | Group('{', _)), rest @ ..] => {
                    let child = [module, &[String::from(*name)]].concat();
                    self.top_level.insert(child[0].clone());
                    match body {
                        Group(_, items) => self.scan(items, &child),
                        Text(_) => self.unread.push(child),
                    }
                    rest
                }
                [Text("crate" | "super"), Text("::"), rest @ ..] => {
                    if let Some(from) = module.first() {
                        self.follow_path(tokens, from, module.len());
                    }
                    rest
                }
                [Group(_, inner), rest @ ..] => {
                    self.scan(inner, module);
                    rest
                }
                [Text(_), rest @ ..] => rest,
            };
        }
    }

    /// Records the names in the crate's root that a path reaches from `depth` modules below the root.
    fn follow_path(&mut self, path: &[Token<'_>], from: &str, depth: usize) {
        match path {
            [Text("crate"), Text("::"), rest @ ..] => self.follow_path(rest, from, 0),
            [Text("super"), Text("::"), rest @ ..] => self.follow_path(rest, from, depth.saturating_sub(1)),
            [Group('{', paths), ..] => {
                for path in paths.split(|token| *token == Text(",")) {
                    self.follow_path(path, from, depth);
                }
            }
            [Text(name), ..] if depth == 0 => {
                self.references.insert((from.to_owned(), String::from(*name)));
            }
            _ => {}
        }
    }
}

/// Maps each name that the crate's root imports to the module that it comes from.
fn find_reexports<'a>(root: &[Token<'a>]) -> BTreeMap<&'a str, &'a str> {
    let mut reexports = BTreeMap::new();
    for declaration in root.split(|token| *token == Text("use")).skip(1) {
        let tree = declaration.split(|token| *token == Text(";")).next().unwrap_or_default();
        if let [Text("crate" | "self"), _, Text(module), ..] | [Text(module), ..] = tree {
            reexports.extend(imported_names(tree).into_iter().map(|name| (name, *module)));
        }
    }
    reexports
}

fn imported_names<'a>(tree: &[Token<'a>]) -> Vec<&'a str> {
    match tree.last() {
        None | Some(Text("*" | "self")) => Vec::new(),
        Some(Text(name)) => vec![name],
        Some(Group(_, trees)) => trees.split(|token| *token == Text(",")).flat_map(imported_names).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYERS: Layers = Layers { root: "lib.rs", order: &["low", "high"], unrestricted: &["hooks"] };
    const ROOT: &str =
        "mod low; pub mod high; mod hooks; #[cfg(test)] mod fixtures; pub use high::{A, b::B as C};";

    fn check(root: &str, child: &str) -> Vec<String> {
        let files = BTreeMap::from([
            ("lib.rs", root),
            ("low.rs", "mod child;"),
            ("low/child.rs", child),
            ("high.rs", "use crate::low;"),
            ("hooks.rs", "use crate::{high, low};"),
        ]);
        LAYERS.find_violations(|path| Ok(files[path.to_str().unwrap()].to_owned())).unwrap()
    }

    #[test]
    fn finds_each_form_of_upward_reference() {
        for source in [
            "use crate::high;",
            "use crate::{low::{a, b}, {high::A}};",
            "fn f() { assert!(crate::high::f()); }",
            "use super::super::high::A;",
            "use super::{a, super::high};",
            "mod inner { use super::super::super::high; }",
            "use crate::C;",
            "#[cfg(test)] mod tests {} use crate::high;",
        ] {
            assert_eq!(check(ROOT, source), ["low/child.rs: `low` must not refer to `high`"], "{source}");
        }
        assert_eq!(check(ROOT, "use crate::*;"), ["low/child.rs: `low` must not refer to `*`"]);
    }

    #[test]
    fn allows_tests_unrestricted_modules_and_local_names() {
        for source in [
            "use crate::hooks;",
            "use super::high;",
            "use crate::low::{high, a};",
            "mod inner { use super::super::high; }",
            "#[cfg(test)] mod tests { use crate::high; }",
            "#[cfg(test)] pub(crate) mod tests;",
            "/// See [`crate::high`].",
            "#[path = \"../shared.rs\"] mod shared;",
        ] {
            assert_eq!(check(ROOT, source), [""; 0], "{source}");
        }
    }

    #[test]
    fn lists_must_match_the_declared_modules() {
        let violations = check("mod low; mod hooks; mod new {}", "");
        assert_eq!(violations, ["lib.rs: `new` is not listed", "lib.rs: `high` does not exist"]);
    }
}
