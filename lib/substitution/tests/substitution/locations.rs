//! URLs, locations, globs and images.

use std::path::{Component, Path};

use berth_fuzz::cases;
use berth_substitution::Syntax;
use globset::GlobBuilder;

use crate::samples::{Outcomes, Sample, pick};
use crate::templates::{SHELL, assert_refused, assert_results, render, text};
use crate::tools::Templates;

#[test]
fn values_arrive_in_a_url() {
    let total = &["http://api/ready?customer=§&day=1", "https://h:1/?§=§#§", "https://§:§@example.com/a"];
    let partial = &["https://example.com/a/x§y/b?c=§", "https://example.com/x§.csv"];
    Templates { syntax: Syntax::Url, total, partial }.check_in_python("url");
}

#[test]
fn only_a_variable_at_the_start_chooses_the_server() {
    assert_results(
        Syntax::Url,
        &[
            ["§", "https://h/a%20b?c=d&e=f", "https://h/a%20b?c=d&e=f"],
            ["POST §/jobs/{id}", "https://h:1/api/", "POST https://h:1/api/jobs/{id}"],
            ["§ https://h/a", "PUT", "PUT https://h/a"],
            ["https://§/a", "h:8443", "https://h:8443/a"],
            ["https://§.example.com/", "eu", "https://eu.example.com/"],
            ["https://h/§/runs", "subscriptions/a b", "https://h/subscriptions/a%20b/runs"],
        ],
    );
    assert_refused(
        Syntax::Url,
        &[
            ["https://§.example.com/", "other.org/"],
            ["https://example.com§/a", ".other.org"],
            ["https://example.com:§/a", "1@other.org"],
            ["§/a", "https://h/#"],
            ["https://h/a/§", "../../admin"],
            ["https://h/a/§/b", ""],
        ],
    );
}

#[test]
fn a_value_stays_below_the_directory_before_it() {
    const TEMPLATES: &[&str] =
        &["/out/acme/§/", "/out/acme/§", "/out/acme/§§/a", "/out/acme/.§", "/out/acme/§/§.csv"];

    let mut outcomes = Outcomes::default();
    for mut fuzzer in cases(3_000) {
        let template = pick(&mut fuzzer, TEMPLATES);
        let sample = Sample::new(&mut fuzzer, template);
        let written = sample.expected(&[sample.with_markers()]).concat();
        let Some(location) = sample.render(Syntax::Location) else {
            let is_name = |value: &String| !value.is_empty() && !value.contains(['/', '.']);
            assert!(!sample.values.iter().all(is_name), "refused: {sample:?}");
            outcomes.record("refused");
            continue;
        };

        let path = Path::new(&location);
        assert_eq!(path, Path::new(&written));
        assert!(path.components().all(|component| component != Component::ParentDir), "{sample:?}");
        assert!(path.components().count() >= Path::new(template).components().count(), "{sample:?}");
        outcomes.record(template);
    }
    outcomes.assert_reached(&[TEMPLATES, &["refused"]].concat(), 20);
}

#[test]
fn a_value_may_be_a_whole_location_or_several_segments() {
    assert_results(
        Syntax::Location,
        &[
            ["§", "az://lake/raw/", "az://lake/raw/"],
            ["§/orders/", "az://lake/raw/", "az://lake/raw/orders/"],
            ["/out/§/", "2026/01/a..b", "/out/2026/01/a..b/"],
            ["pg://crm/§", "eu.orders", "pg://crm/eu.orders"],
            ["https://h/a?b=§", "AT&T#1", "https://h/a?b=AT%26T%231"],
            ["pipe:§", "cat a | gzip", "pipe:cat a | gzip"],
        ],
    );
    assert_refused(
        Syntax::Location,
        &[
            ["/out/acme/§/", "../other"],
            ["az://lake/§/", ""],
            ["§/orders/", ""],
            ["§", "pipe:id"],
            ["es://search/logs-§", "*"],
            ["pg://crm/orders_§", "a.b"],
        ],
    );
}

#[test]
fn a_pipe_is_a_script() {
    let script = render(SHELL, "cat § | gzip", &[text("$(id)")]).unwrap();
    assert_results(Syntax::Location, &[["pipe:cat § | gzip", "$(id)", &format!("pipe:{script}")]]);
    assert_refused(Syntax::Location, &[["pipe:ssh host cat §", "$(id)"]]);
}

/// Returns whether a condition's location, whose glob starts at the last slash before its first `*`, matches a path.
fn location_matches(location: &str, path: &str) -> bool {
    let Some(star) = location.find('*') else { return location == path };
    let (directory, glob) = location.split_at(location[..star].rfind('/').unwrap_or(0));
    path.strip_prefix(directory).is_some_and(|rest| glob_matches(glob, rest))
}

fn glob_matches(glob: &str, path: &str) -> bool {
    let glob = GlobBuilder::new(glob).literal_separator(true).build().expect("the glob is valid");
    glob.compile_matcher().is_match(path)
}

#[test]
fn a_value_matches_only_itself_in_a_glob() {
    // Each row has a template, and a path that it matches.
    const ROWS: [(Syntax, &str, &str); 6] = [
        (Syntax::Pattern, "orders-§.csv", "orders-§.csv"),
        (Syntax::Pattern, "*/[a-c]§x", "in/b§x"),
        (Syntax::Pattern, "{a,b§x}", "b§x"),
        (Syntax::GlobLocation, "/in/a§x/*.csv", "/in/a§x/b.csv"),
        (Syntax::GlobLocation, "/in/*/a§x", "/in/b/a§x"),
        (Syntax::GlobLocation, "/in/a§x/{b}/_DONE", "/in/a§x/{b}/_DONE"),
    ];

    let mut outcomes = Outcomes::default();
    for mut fuzzer in cases(300) {
        let (syntax, template, path) = ROWS[fuzzer.below(ROWS.len())];
        let sample = Sample::new(&mut fuzzer, template);
        let value = &sample.values[0];
        let Some(glob) = sample.render(syntax) else {
            assert!(value.contains("..") || value.contains("//"), "refused: {sample:?}");
            continue;
        };

        let matches = if syntax == Syntax::Pattern { glob_matches } else { location_matches };
        assert!(matches(&glob, &path.replace('§', value)), "{sample:?} gave {glob}");
        for other in ["", "a", "q"].into_iter().filter(|other| other != value) {
            assert!(!matches(&glob, &path.replace('§', other)), "{sample:?} gave {glob}");
        }
        outcomes.record(template);
    }
    outcomes.assert_reached(&ROWS.map(|(_, template, _)| template), 10);

    let glob = render(Syntax::Pattern, "a/*§*", &[text("")]).unwrap();
    assert!(glob_matches(&glob, "a/b") && !glob_matches(&glob, "a/b/c"), "{glob}");
    assert_refused(Syntax::Pattern, &[["§", ""], ["§/", "."], ["[§]", "a-z"]]);
}

#[test]
fn a_value_cannot_change_the_registry_of_an_image() {
    assert_results(
        Syntax::Image,
        &[
            ["§", "example.com/a:1", "example.com/a:1"],
            ["debian:§", "13.1", "debian:13.1"],
            ["ecr.§.example.com/a", "eu-1", "ecr.eu-1.example.com/a"],
            ["example.com/§", "a/b:1", "example.com/a/b:1"],
        ],
    );
    assert_refused(
        Syntax::Image,
        &[["etl§", ".example.org/a"], ["team-§/etl", "a.example.org"], ["a/§", "../b"]],
    );
}
