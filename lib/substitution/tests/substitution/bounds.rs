//! Servers run this crate on any tenant's text.

use berth_fuzz::{cases, on_small_stack};
use berth_substitution::command::{Scripts, substitute_all};
use berth_substitution::{Body, Dialect, Language, Origin, Shape, Syntax, Value, substitute};

use crate::samples::{awkward, pick};
use crate::templates::{SHELL, list, render, segments, text};

const SYNTAXES: [Syntax; 28] = [
    Syntax::Verbatim,
    Syntax::Line,
    SHELL,
    Syntax::Code { language: Language::Sed, runner: "" },
    Syntax::Code { language: Language::Perl, runner: "" },
    Syntax::Words { runner: "" },
    Syntax::Sql(Dialect::Postgres),
    Syntax::Sql(Dialect::Mysql),
    Syntax::Sql(Dialect::SqlServer),
    Syntax::Sql(Dialect::Oracle),
    Syntax::Sql(Dialect::Cql),
    Syntax::Sql(Dialect::OData),
    Syntax::Sql(Dialect::Unknown),
    Syntax::Lucene,
    Syntax::Json,
    Syntax::JsonQuery,
    Syntax::Xml,
    Syntax::Yaml,
    Syntax::Toml,
    Syntax::Settings,
    Syntax::Csv { delimiter: ',' },
    Syntax::Body(Body::Json),
    Syntax::Body(Body::Form),
    Syntax::Url,
    Syntax::Location,
    Syntax::GlobLocation,
    Syntax::Pattern,
    Syntax::Image,
];

#[rustfmt::skip]
const TOKENS: &[&str] = &[
    "§", "§", "§", " ", " ", "\n", "\0", "$(", "$((", "((", "${", "${x[", "${x:-", "$'", "<<", "<<'EOF'\n", "<<EOF\n", "<<§\n", "<(", "x=(",
    "case ", "{ ", "} ", "[[ ", "function ", "#!", "eval ", "ssh ", "sed ", "sh ", "sqlite3 ", "xargs ", "-c ", "-cmd ", "echo ", "| ",
    "pipe:", "https://", "pg://", "q'", "E'", "$a$", "<![CDATA[", "<!--", "a: ", "|\n ", "s/", "y§",
];

#[test]
fn no_template_causes_a_panic() {
    for mut fuzzer in cases(1_000) {
        let mut template = String::new();
        for _ in 0..fuzzer.below(16) {
            template +=
                &if fuzzer.one_in(3) { awkward(&mut fuzzer) } else { pick(&mut fuzzer, TOKENS).to_owned() };
        }

        let [first, second] = [(); 2].map(|()| awkward(&mut fuzzer));
        let origin = [Origin::Free, Origin::Typed, Origin::Berth, Origin::Raw][fuzzer.below(4)];
        let mut values = [
            Value { origin, was_code: true, ..text(&first) },
            text(&second),
            list(&[&first, &second], Shape::Each),
        ];
        values.rotate_left(fuzzer.below(3));

        for syntax in SYNTAXES {
            let _ = substitute(syntax, &segments(&template, &values));
        }
        let words = Vec::from_iter(template.split(' ').map(str::to_owned));
        let _ = substitute_all(&[], &Vec::from_iter(words.iter().map(|word| segments(word, &values))));
        let mut scripts = Scripts::default();
        scripts.add_commands(&template);
        Syntax::of_file(&first, &template, true, &scripts, 0);
    }
}

#[test]
fn deep_nesting_is_refused() {
    on_small_stack(|| {
        for open in ["$(", "\"$(", "${x:-", "${x[", "$((", "<(", "$(cat <<EOF\n"] {
            let error = render(SHELL, &format!("echo {}§", open.repeat(10_000)), &[text("a b")]).unwrap_err();
            assert!(error.to_string().contains("cannot substitute"), "{open}: {error}");
        }
    });
}

#[test]
fn long_scripts_are_accepted() {
    on_small_stack(|| {
        for piece in ["echo § | ", "{ echo §; ", "( ", "cat <<'EOF'\n§\nEOF\n", "sudo §", "x=§ "] {
            let script = render(SHELL, &(piece.repeat(5_000) + "echo §"), &[text("a b")]).unwrap();
            assert!(script.len() < 5_000 * 100, "{piece}");
        }
    });
}
