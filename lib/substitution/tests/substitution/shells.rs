//! Scripts, as dash, bash and BusyBox run them.

use std::fs;
use std::process::{Command, Stdio};

use berth_fuzz::{Fuzzer, cases};
use berth_substitution::{Origin, Problem, Shape, Syntax, Value, refuses_former_code};

use crate::samples::{Outcomes, Sample, awkward, pick};
use crate::templates::{SHELL, assert_refused, list, render, render_secret, segments, text};
use crate::tools::require;

const DASH: &[&str] = &["dash"];
const BASH: &[&str] = &["bash"];
const BUSYBOX: &[&str] = &["busybox", "sh"];

/// `out` reports its arguments, and `slurp` its input.
const FUNCTIONS: &str = "out() { printf '%s\\0' \"$#\" \"$@\"; }; slurp() { cat; printf '\\0'; }\n";

/// Parts of a word. `WORD` stands for another word. A substitution ends with a dot, because it drops final line breaks.
const PARTS: &[&str] = &[
    "§",
    "a§.b",
    "\\§",
    "\"§\"",
    "\"it's \\\"§\\\" \\\\§ \\§ #\"",
    "'§'",
    "'a \"§\" \\§ $(b #'",
    "\"$empty\"§",
    "\"${empty}§\"",
    "\\'§\\\"",
    "a#§",
    "\"${empty:-§}\"",
    "\"${empty:-\"a §\"}\"",
    "${empty:-§}",
    "${empty:-'a §'}",
    "\"${empty:-${missing-§}}\"",
    "\"`printf %s. § \"§\" '§'`\"",
    "\"`printf %s. \\\"§\\\"`\"",
    "\"$((1 << (2)))§\"",
    "\"$(printf %s. WORD)\"",
    "\"$( (printf %s. WORD) )§\"",
    "\"$(case a in b) ;; a) printf %s. WORD;; esac)§\"",
    "\"$( (case a in (b) ;; a) :;; esac); printf %s. WORD)§\"",
    "\"$(# it's )\nprintf %s. WORD\n)\"",
    "\"$(cat <<EOF\n§\n.\nEOF\n)\"",
    "\"$(cat <<'EOF'\n§\n.\nEOF\n)\"",
];

/// Commands that every POSIX shell runs, and that must take every value.
const COMMANDS: &[&str] = &[
    "out WORD WORD",
    "out WORD # it's § \"",
    "# don't §\nout \\\n  WORD",
    "x=WORD; out \"$x\"",
    "x=WORD\nexport y=\"$x\"; out \"$y\"",
    "f() { out \"$1\" WORD; }; f WORD",
    "f()\n{\n  local x=\"§\"\n  out \"$x\"\n}\nf",
    "if [ \"x§\" != y ]; then out WORD; else out no; fi",
    "case x§ in y | sh) out no ;; x*) out WORD ;; esac",
    "for x in WORD WORD; do out \"$x\"; done",
    "while :; do out WORD; break; done 2>&1",
    "(out WORD) && { out WORD; } || out no",
    "set -- WORD; out \"$@\"",
    "out WORD </dev/null | cat",
    "slurp <<EOF\n§\n'§' \"§\" \\§ \\\\§ ${empty:-§} $(printf %s. WORD)\nEOF",
    "slurp <<'EOF'\n§\n$HOME '§' \\§\nEOF",
    "slurp <<\\EOF; slurp <<\"END\"\n§\nEOF\n§\nEND",
    "slurp <<-EOF && out WORD\n\t§\n\tEOF",
    "cat <<EOF | slurp\n{\"a\": \"§\"}\nEOF",
    "env A=WORD timeout 60 printenv A | slurp",
    "printf '%s\\0' WORD | xargs -0 printf '%s\\0'",
    "sh -c 'printf \"%s\\0\" \"$1\"' sh WORD",
    "A=WORD sh -c 'printf \"%s\\0\" \"$A\"'",
];

const BASH_COMMANDS: &[&str] = &[
    "out $'a\\t§\\'§'",
    "items=(WORD\n WORD); out \"${items[@]}\"",
    "items=([1]=WORD); items+=(§); out \"${items[@]}\"",
    "if [[ x§ != y && ( -n x§ || a < b ) ]]; then out WORD; fi",
    "[[ § == § ]] || :; out WORD",
    "slurp <<< WORD",
    "slurp < <(printf %s WORD)",
    "function f { out WORD; }; export -f f out; empty= bash -c f",
    "x=a.b; out \"${x/./§}\" \"${x/./'§'}\"",
    "out {§} x{a,§}",
    "for ((i = 0; i < 2; i++)); do out WORD; done",
];

/// Returns what a script reports, and checks that it has left no file.
fn run(shell: &[&str], script: &str) -> Vec<String> {
    let home = tempfile::tempdir().expect("a temporary directory");
    fs::write(home.path().join("f"), "").expect("a file for globs to match");

    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).args(["-c", script]).current_dir(&home).stdin(Stdio::null());
    let output = command.env("LC_ALL", "C.UTF-8").output().expect("the shell starts");
    assert!(output.status.success() && output.stderr.is_empty(), "{shell:?} ran\n{script}\n{output:?}");
    assert_eq!(fs::read_dir(&home).expect("a directory").count(), 1, "a value has run in\n{script}");
    String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(str::to_owned).collect()
}

/// Replaces each `WORD` by a generated word.
fn with_words(fuzzer: &mut Fuzzer, template: &str, depth: usize, outcomes: &mut Outcomes) -> String {
    outcomes.record(template);
    // The delimiter of an inner here-document would end the outer one.
    let is_in_heredoc = template.contains("<<EOF");
    let fits = |part: &&str| {
        let nests = part.contains("WORD");
        if is_in_heredoc { !nests && !part.contains("EOF") } else { !nests || depth > 0 }
    };
    let parts = Vec::from_iter(PARTS.iter().copied().filter(fits));

    let mut pieces = template.split("WORD");
    let mut script = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        for _ in 0..=fuzzer.below(2) {
            let part = pick(fuzzer, &parts);
            script += &with_words(fuzzer, part, depth.saturating_sub(1), outcomes);
        }
        script += piece;
    }
    script
}

fn check_generated_scripts(shell: &[&str], commands: &[&str]) {
    if !require(&[shell, &["-c", ":"]].concat()) {
        return;
    }

    let mut outcomes = Outcomes::default();
    for mut fuzzer in cases(60) {
        let mut template = format!("{FUNCTIONS}set -eu; empty=\n");
        for _ in 0..4 {
            let command = pick(&mut fuzzer, commands);
            template += &with_words(&mut fuzzer, command, 2, &mut outcomes);
            template.push('\n');
        }

        let sample = Sample::new(&mut fuzzer, &template);
        let script = sample.render(SHELL).unwrap_or_else(|| panic!("refused: {sample:?}"));
        let expected = sample.expected(&run(shell, &sample.with_markers()));
        assert!(!expected.is_empty());
        assert_eq!(run(shell, &script), expected, "{script}");
    }
    outcomes.assert_reached(&[commands, PARTS].concat(), 1);
}

#[test]
fn values_arrive_as_text_in_dash() {
    check_generated_scripts(DASH, COMMANDS);
}

#[test]
fn values_arrive_as_text_in_bash() {
    check_generated_scripts(BASH, &[COMMANDS, BASH_COMMANDS].concat());
}

#[test]
fn values_arrive_as_text_in_busybox() {
    check_generated_scripts(BUSYBOX, COMMANDS);
}

/// Here, a value is code or is written into the script, so it may be refused.
#[test]
fn nested_code_gets_a_value_as_text_or_not_at_all() {
    const TEMPLATES: &[&str] = &[
        "eval \"out x§\"",
        "eval \"out '§'\"",
        "trap 'out \"§\"' EXIT",
        "sh -c 'printf \"%s\\0\" \"§\"'",
        "echo \"printf '<%s>' '§'\" | sh",
        "{ echo \"printf '<%s>' x§\"; } | sh",
        "sh <<'EOF'\nprintf '%s\\0' '§'\nEOF",
        "awk 'BEGIN { print \"§\" }' | slurp",
        "echo a | sed 's/a/§/' | slurp",
        "echo a | sed -e 's|/b|c|; s,a,§,' | slurp",
        "x=`cat <<'EOF'\n§.\nEOF\n`; out \"$x\"",
        "slurp <<-'EOF'\n\t§.\n\tEOF",
        "slurp <<END\n$(cat <<'EOF'\n§.\nEOF\n)\nEND",
    ];
    if !require(&["bash", "-c", "dash -c :"]) {
        return;
    }

    let mut outcomes = Outcomes::default();
    for mut fuzzer in cases(500) {
        let template = pick(&mut fuzzer, TEMPLATES);
        let sample = Sample::new(&mut fuzzer, &format!("{FUNCTIONS}{template}"));
        let Some(script) = sample.render(SHELL) else {
            outcomes.record("refused");
            continue;
        };

        let shell = if fuzzer.one_in(2) { BASH } else { DASH };
        assert_eq!(run(shell, &script), sample.expected(&run(shell, &sample.with_markers())), "{script}");
        outcomes.record(template);
    }
    outcomes.assert_reached(&[TEMPLATES, &["refused"]].concat(), 1);
}

fn run_with(shell: &[&str], template: &str, value: Value) -> Vec<String> {
    let script = render(SHELL, &format!("{FUNCTIONS}{template}"), &[value]).expect("the value is accepted");
    run(shell, &script)
}

#[test]
fn an_unquoted_list_gives_one_word_per_item() {
    for mut fuzzer in cases(30) {
        let items = Vec::from_iter((0..fuzzer.below(4)).map(|_| awkward(&mut fuzzer)));
        let items = Vec::from_iter(items.iter().map(String::as_str));
        let template = "for x in §; do printf '%s\\0' \"$x\"; done";
        assert_eq!(run_with(&["sh"], template, list(&items, Shape::Words)), items);
        assert_eq!(run_with(&["sh"], template, list(&items, Shape::Each)), items);

        let joined = items.join(" ");
        assert_eq!(
            run_with(&["sh"], "x=§; out \"$x\" \"§\"", list(&items, Shape::Words)),
            ["2", &joined, &joined]
        );
    }
}

#[test]
fn secrets_arrive_as_text_and_stay_out_of_the_environment() {
    let template = format!("{FUNCTIONS}out § \"§\" '§' \"$(env | grep -c hidden)\"");
    for mut fuzzer in cases(20) {
        let secret = awkward(&mut fuzzer) + "hidden";
        let script = render_secret(SHELL, &template, &secret);
        assert_eq!(run(&["sh"], &script), ["4", &secret, &secret, &secret, "0"]);
    }
}

#[test]
fn a_value_matches_only_itself_in_a_pattern() {
    let case = "case ab in §) out yes ;; *) out no ;; esac";
    assert_eq!(run_with(&["sh"], case, text("a*")), ["1", "no"]);
    assert_eq!(run_with(&["sh"], case, text("ab")), ["1", "yes"]);
    assert_eq!(run_with(&["sh"], "x='a*b'; out \"${x#§}\" \"${x#'§'}\"", text("a*")), ["2", "b", "b"]);
    assert_eq!(run_with(BASH, "[[ ab =~ § ]] || out no", text("a.")), ["1", "no"]);
}

#[test]
fn a_value_does_not_continue_the_name_of_a_variable() {
    for origin in [Origin::Free, Origin::Berth] {
        assert_eq!(
            run_with(&["sh"], "x=a; out $x§ \"$x§\"", Value { origin, ..text("b") }),
            ["2", "ab", "ab"]
        );
    }
}

#[test]
fn no_line_of_a_value_is_mistaken_for_a_delimiter() {
    for shell in [&["sh"], BASH] {
        for value in ["EOF", "EOF\nA_EOF\nB_EOF", "EOF) a", "Eötvös"] {
            assert_eq!(run_with(shell, "out \"$(cat <<-'EOF'\n\t§\n\tEOF\n)\"", text(value)), ["1", value]);
        }
    }

    let lines = String::from_iter(('A'..='Z').map(|letter| format!("{letter}_EOF\nEOF\n")));
    assert_refused(SHELL, &[["cat <<'EOF'\n§\nEOF", &lines], ["x=$(cat <<'EOF'\na\nEOF)\necho §", "$(id)"]]);
}

#[test]
fn a_file_keeps_its_first_line_and_its_line_numbers() {
    let script = render(SHELL, "#!/bin/bash\n# it's\nprintf '%s\\0' § $LINENO", &[text("O'Brien")]).unwrap();
    assert!(script.starts_with("#!/bin/bash\n"));
    assert_eq!(run(BASH, &script), ["O'Brien", "3"]);
}

#[test]
fn a_script_keeps_its_values_when_it_sources_another() {
    let inner = render(Syntax::Shell { scope: 1 }, "out §", &[text("in ner")]).unwrap();
    let outer = render(SHELL, &format!("{FUNCTIONS}{inner}; out §"), &[text("out er")]).unwrap();
    assert_eq!(run(&["sh"], &outer), ["1", "in ner", "1", "out er"]);
}

#[test]
fn arithmetic_takes_only_integers() {
    for (template, expected) in [
        ("out $((§ + 1))", "-2"),
        ("x=5; out \"$((x-§))\"", "8"),
        ("((x = § * 2)); out $x", "-6"),
        ("let \"x = §\"; out $x", "-3"),
        ("declare -i x=§; out $x", "-3"),
        ("[[ § -lt 0 ]] && out less", "less"),
        ("x=abcd; out ${x:0:§}", "a"),
        ("x=(a b c); out ${x[§]}", "a"),
        ("x=(a b c); out \"${x[4 + §]}\"", "b"),
        ("x=(a b c); x[§]=d; out $x", "d"),
        ("x=(a b c); x+=([§]=d); out $x", "d"),
    ] {
        assert_eq!(run_with(BASH, template, text("-3")), ["1", expected]);
        assert_refused(SHELL, &[[template, "x[$(touch ran)]"]]);
    }
    assert_refused(SHELL, &[["echo $((§))", "1+1"], ["echo $((§))", "x"], ["echo $((§))", ""]]);
}

#[test]
fn a_stored_job_fails_where_its_value_would_have_been_split() {
    let stored = |value: &str| Value { was_code: true, ..text(value) };
    for value in ["-a -b", "*.csv", "~/x"] {
        let error = render(SHELL, "ls §", &[stored(value)]).unwrap_err();
        assert_eq!(error.problem, Problem::WasCode);
        assert!(error.to_string().contains("${raw:params.v}"), "{error}");
        assert!(refuses_former_code(SHELL, &segments("ls §", &[stored(value)])));
        assert_eq!(run_with(&["sh"], "out \"§\" '§'", stored(value)), ["2", value, value]);
    }

    assert_eq!(run_with(&["sh"], "out § x", stored("")), ["1", "x"]);
    let names = Value { was_code: true, ..list(&["load", "copy"], Shape::Words) };
    assert_eq!(run_with(&["sh"], "out §", names), ["2", "load", "copy"]);
}

#[test]
fn a_raw_value_is_code() {
    let raw = |value: &str| Value { origin: Origin::Raw, ..text(value) };
    assert_eq!(run_with(&["sh"], "out §", raw("-a '-b c'")), ["2", "-a", "-b c"]);

    // Its quotes count for the values after it.
    let script = render(SHELL, &format!("{FUNCTIONS}out §§'"), &[raw("'"), text("O'Brien")]).unwrap();
    assert_eq!(run(&["sh"], &script), ["1", "O'Brien"]);
}

#[test]
fn plain_values_leave_a_script_as_it_was_written() {
    let template = "cd /data/§ && wc -l \"§.csv\" '§' > §.txt";
    for origin in [Origin::Free, Origin::Berth] {
        let value = Value { origin, ..text("2026-01-31") };
        assert_eq!(render(SHELL, template, &[value]).unwrap(), template.replace('§', "2026-01-31"));
    }
}
