//! Random `include` and `exclude` patterns, and what they mean according to `git check-ignore`.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};

use super::place::{DIRECTORIES, FILES, Tree, random_path};
use crate::histories::{Random, check_histories};
use crate::support::{Workspace, exit};

/// Names with wildcards or braces, in addition to those of the files and directories.
const WILDCARDS: [&str; 6] = ["*", "*.csv", "*.log", "?.csv", "[a-c]*", "{app,cache}"];

#[derive(Debug, Default)]
pub(super) struct Selection {
    include: Vec<Pattern>,
    exclude: Vec<Pattern>,
}

#[derive(Debug)]
struct Pattern {
    /// Nothing, `/`, `./` or `**/`.
    start: &'static str,
    /// Names that are separated by slashes.
    names: String,
    /// Nothing, `/` or `/**`.
    end: &'static str,
}

impl Pattern {
    fn generate(random: &mut Random) -> Pattern {
        let directories = [&DIRECTORIES[..], &["*", "{app,cache}"]].concat();
        let last = random.pick(&[&DIRECTORIES[..], &FILES, &WILDCARDS].concat());
        let names = match random.below(6) {
            0 => format!("{}/{last}", random.pick(&directories)),
            1 => format!("{}/**/{last}", random.pick(&directories)),
            _ => last.to_owned(),
        };
        let start = random.pick(&["", "", "", "", "/", "./", "**/"]);
        Pattern { start, names, end: random.pick(&["", "", "", "/", "/", "/**"]) }
    }

    fn text(&self) -> String {
        format!("{}{}{}", self.start, self.names, self.end)
    }

    /// Returns the equivalent lines of a `.gitignore` file, which knows neither braces nor `./`.
    fn git_lines(&self) -> Vec<String> {
        let start = self.start.trim_start_matches('.');
        let names = self.names.replace('#', r"\#").replace('!', r"\!");
        expand_braces(&format!("{start}{names}{}", self.end))
    }

    /// Returns the equivalent patterns of rclone, where only a leading slash anchors, and only `**` covers the
    /// contents of a directory.
    fn rclone_patterns(&self) -> Vec<String> {
        let has_inner_slash = self.names.contains('/') || self.end == "/**";
        let is_anchored = self.start != "**/" && (!self.start.is_empty() || has_inner_slash);
        let start = if is_anchored { "/" } else { "" };
        let ends: &[&str] = if self.end.is_empty() { &["", "/**"] } else { &["/**"] };

        let mut patterns = Vec::new();
        for names in [self.names.clone(), self.names.replace("/**/", "/")] {
            patterns.extend(ends.iter().map(|end| format!("{start}{names}{end}")));
        }
        patterns
    }
}

fn expand_braces(text: &str) -> Vec<String> {
    let Some((before, rest)) = text.split_once('{') else { return vec![text.to_owned()] };
    let (choices, after) = rest.split_once('}').unwrap_or((rest, ""));
    choices.split(',').flat_map(|choice| expand_braces(&format!("{before}{choice}{after}"))).collect()
}

impl Selection {
    pub(super) fn generate(random: &mut Random) -> Selection {
        let mut patterns = |counts: &[usize]| -> Vec<Pattern> {
            (0..random.pick(counts)).map(|_| Pattern::generate(random)).collect()
        };
        Selection { include: patterns(&[0, 0, 2, 4]), exclude: patterns(&[0, 1, 2]) }
    }

    /// Returns the lines of a spec.
    pub(super) fn options(&self) -> String {
        let include = self.include.iter().map(|pattern| format!("include {}\n", pattern.text()));
        let exclude = self.exclude.iter().map(|pattern| format!("exclude {}\n", pattern.text()));
        include.chain(exclude).collect()
    }

    /// Returns the arguments of rclone, which obeys the first rule that matches.
    pub(super) fn rclone_rules(&self) -> Vec<String> {
        let mut rules = Vec::new();
        for (sign, patterns) in [('-', &self.exclude), ('+', &self.include)] {
            let patterns = patterns.iter().flat_map(Pattern::rclone_patterns);
            rules.extend(patterns.map(|pattern| format!("--filter={sign} {pattern}")));
        }
        if !self.include.is_empty() {
            rules.push("--filter=- **".to_owned());
        }
        rules
    }

    /// Returns the selected files of a tree.
    pub(super) fn apply(&self, workspace: &Workspace, tree: &Tree) -> Result<Tree> {
        let included = ignored_by_git(workspace, &self.include, tree)?;
        let excluded = ignored_by_git(workspace, &self.exclude, tree)?;

        let mut selected = tree.clone();
        selected.retain(|path, _| {
            (self.include.is_empty() || included.contains(path)) && !excluded.contains(path)
        });
        Ok(selected)
    }
}

fn ignored_by_git(workspace: &Workspace, patterns: &[Pattern], tree: &Tree) -> Result<BTreeSet<String>> {
    if patterns.is_empty() || tree.is_empty() {
        return Ok(BTreeSet::new());
    }

    let lines: Vec<String> = patterns.iter().flat_map(Pattern::git_lines).collect();
    workspace.write("git/.gitignore", lines.join("\n"))?;
    if !workspace.path("git/.git").exists() {
        workspace.sh("git init -q --template= git")?;
    }

    let mut git = Command::new("git");
    git.args(["-c", "core.excludesFile=/dev/null", "check-ignore", "--no-index", "--"]).args(tree.keys());
    let output = git.current_dir(workspace.path("git")).output()?;
    // The exit code is 1 if no path is ignored.
    ensure!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

/// A listing is cheap, so this tries many more selections than the histories do.
#[test]
fn listing_selects_what_git_matches() -> Result<()> {
    check_histories(2, &["some files"], |history| {
        let workspace = Workspace::new()?;
        let tree: Tree = (0..150).map(|_| (random_path(&mut history.random), String::new())).collect();
        for path in tree.keys() {
            workspace.write(format!("in/{path}"), "")?;
        }

        for _ in 0..40 {
            let selection = Selection::generate(&mut history.random);
            let options = selection.options();
            let run =
                workspace.run(&format!("from in/\nto out/\nonly list\n{options}"))?.expect(exit::OK, "")?;

            let mut listed = Tree::new();
            for line in run.stdout.lines() {
                let file: serde_json::Value = serde_json::from_str(line)?;
                listed.insert(file["path"].as_str().unwrap_or_default().to_owned(), String::new());
            }
            super::ensure_equal(&listed, &selection.apply(&workspace, &tree)?, &options)?;

            history.count(match listed.len() {
                0 => "no files",
                count if count == tree.len() => "all files",
                _ => "some files",
            });
        }
        Ok(())
    })
}
