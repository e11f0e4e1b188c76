//! Checks that the command lines and specs in the manual of each release in `tests/releases` keep their meaning.

use std::fs;
use std::path::Path;

use clap::Parser as _;
use serde::Deserialize;

use crate::commands::cli::Cli;

/// The directory in which the specs were recorded.
const SPEC_DIR: &str = "/srv/guide";

#[derive(Deserialize)]
struct Manual {
    commands: Vec<CommandLine>,
    specs: Vec<Spec>,
}

#[derive(Deserialize)]
struct CommandLine {
    page: String,
    words: Vec<String>,
}

#[derive(Deserialize)]
struct Spec {
    page: String,
    text: String,
    /// What `berth job show --spec` has printed, unless the spec needs packages, files or a special node.
    parsed: Vec<String>,
}

fn manuals() -> Vec<Manual> {
    let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases")).unwrap();
    let files = releases.map(|release| release.unwrap().path().join("cluster/guides.json"));
    let read = |file| serde_json::from_slice(&fs::read(file).unwrap()).unwrap();

    let manuals: Vec<Manual> = files.filter(|file| file.exists()).map(read).collect();
    assert!(!manuals.is_empty());
    manuals
}

#[test]
fn released_command_lines_parse() {
    let mut errors = Vec::new();
    for CommandLine { page, words } in manuals().into_iter().flat_map(|manual| manual.commands) {
        // Clap also returns `--help` and `--version` as errors, but those go to stdout.
        if let Err(error) = Cli::try_parse_from(&words)
            && error.use_stderr()
        {
            errors.push(format!("{page}: {}: {error}", words.join(" ")));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn released_specs_keep_their_meaning() {
    let mut errors = Vec::new();
    for Spec { page, text, parsed } in manuals().into_iter().flat_map(|manual| manual.specs) {
        let current = match berth_spec::parse_in(text.as_bytes(), &page, Path::new(SPEC_DIR)) {
            Ok(spec) => berth_spec::to_yaml(&spec.job),
            Err(report) => {
                errors.push(report.render(false));
                continue;
            }
        };

        // A later build may print more fields.
        let mut lines = current.lines();
        let mut released = parsed.iter().flat_map(|spec| spec.lines());

        // CHANGELOG.md has the upgrade step for the default `overlap`, which is now `buffer_all` in many jobs.
        let is_kept = |line: &str, released: &str| {
            line == released
                || (!text.contains("overlap")
                    && line == released.replace("overlap: skip", "overlap: buffer_all"))
        };
        if let Some(lost) = released.find(|released| !lines.any(|line| is_kept(line, released))) {
            errors.push(format!("{page}: `{lost}` is not in\n{current}"));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
