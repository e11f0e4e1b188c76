//! Checks that the code blocks in the documentation parse. The cluster tests also execute the code blocks in
//! the guides.

use std::path::Path;
use std::{fs, iter};

use berth_daemon::config;
use berth_proto::convert::job_spec;
use clap::Parser as _;
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

use crate::commands::cli::Cli;
use crate::config::Settings;

/// Placeholders that readers replace with their own values.
const PLACEHOLDERS: [(&str, &str); 3] = [("RUN", "1z"), ("IP", "10.0.0.1"), ("ID", "1")];
const SPEC_HEAD: &str = "apiVersion: berth/v1\nkind: Job\nname: example\n";

#[test]
fn all_command_lines_parse() {
    let blocks = blocks(&["", "sh", "console", "text"]);
    let lines = blocks.iter().flat_map(|block| {
        let all_are_commands = matches!(block.language.as_str(), "" | "sh");
        let lines = block.code.lines().filter(move |line| all_are_commands || line.starts_with("$ "));
        lines.flat_map(commands).map(|words| (block.page, words))
    });

    assert_all_pass(100, lines, |words| match Cli::try_parse_from(&words) {
        // Clap also returns `--help` and `--version` as errors, but those go to stdout.
        Err(error) if error.use_stderr() => Err(format!("{}: {error}", words.join(" "))),
        _ => Ok(()),
    });
}

#[test]
fn all_specs_and_task_lists_are_valid() {
    let specs = blocks(&["yaml"]).into_iter().filter_map(|Block { page, code, .. }| {
        if code.contains("apiVersion") {
            Some((page, code))
        } else if code.starts_with("tasks:") {
            Some((page, format!("{SPEC_HEAD}{code}")))
        } else {
            None
        }
    });

    assert_all_pass(10, specs, |spec| {
        let spec = spec.replace("sha256:...", &format!("sha256:{:064}", 0));
        // Every example must work in a directory with spaces and punctuation.
        let dir = Path::new("/home/Ann O'Neil/my jobs");
        let parsed =
            berth_spec::parse_in(spec.as_bytes(), "block", dir).map_err(|report| report.render(false))?;
        // A server receives the spec in this form.
        job_spec::from_proto(job_spec::to_proto(&parsed.job)).map(drop).map_err(|error| error.to_string())
    });
}

#[test]
fn all_config_files_parse() {
    let is_berth_config = |block: &Block| {
        ["[server", "[agent", "[policy]", "[log]"].iter().any(|head| block.code.contains(head))
    };
    let files = blocks(&["toml"]).into_iter().filter(is_berth_config).map(|block| (block.page, block.code));

    assert_all_pass(5, files, |text| {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        config::load::<Settings>(Some(file.path()), iter::empty(), Vec::new())
            .map(drop)
            .map_err(|error| error.to_string())
    });
}

#[test]
fn finds_commands_in_shell_line() {
    let found = commands(
        "$ cat a | A=b berth search 'x | y' 2> log && berth logs RUN; install -g berth d  # berth no",
    );
    assert_eq!(found, [["berth", "search", "x | y"], ["berth", "logs", "1z"]]);
}

struct Block {
    page: &'static str,
    language: String,
    code: String,
}

fn blocks(languages: &[&str]) -> Vec<Block> {
    let mut blocks = Vec::new();
    for (page, text) in
        berth_site::SOURCES.iter().chain(&[("../README.md", include_str!("../../../README.md"))])
    {
        let mut events = Parser::new(text);
        while let Some(event) = events.next() {
            let Event::Start(Tag::CodeBlock(kind)) = event else { continue };
            let language =
                if let CodeBlockKind::Fenced(name) = kind { name.to_string() } else { String::new() };

            let mut code = String::new();
            while let Some(Event::Text(text)) = events.next() {
                code += &text;
            }
            blocks.push(Block { page, language, code: code.replace("\\\n", "") });
        }
    }

    blocks.retain(|block| languages.contains(&block.language.as_str()));
    blocks
}

/// The arguments of each `berth` invocation in a shell line. Invocations that use shell variables are
/// skipped.
fn commands(line: &str) -> Vec<Vec<String>> {
    let words = shlex::split(&line.replace("; ", " ; ")).unwrap_or_default();
    let substitute = |word: &String| {
        PLACEHOLDERS
            .iter()
            .find(|(name, _)| name == word)
            .map_or(word.as_str(), |(_, value)| value)
            .to_owned()
    };
    let ends_command = |word: &String| {
        let is_separator = ["$", ";", "|", "||", "&", "&&"].contains(&word.as_str());
        let is_redirection = word.trim_start_matches('2').starts_with(['<', '>']);
        is_separator || is_redirection
    };

    words
        .split(ends_command)
        .map(|call| call.iter().skip_while(|word| word.contains('=')).map(substitute).collect::<Vec<_>>())
        .filter(|call| call.first().is_some_and(|program| program == "berth") && !call.concat().contains('$'))
        .collect()
}

/// Checks every case, and reports all failures with their pages. Requires `at_least` cases, so that the test
/// cannot pass because the extraction has stopped finding any.
fn assert_all_pass<T>(
    at_least: usize,
    cases: impl Iterator<Item = (&'static str, T)>,
    check: impl Fn(T) -> Result<(), String>,
) {
    let results: Vec<_> =
        cases.map(|(page, case)| check(case).map_err(|error| format!("docs/{page}: {error}\n"))).collect();
    assert!(results.len() >= at_least, "only {} cases were found", results.len());

    let errors: String = results.into_iter().filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{errors}");
}
