//! Which arguments, inputs and files are code. Nothing here is run.

use berth_substitution::command::{Scripts, substitute_all};
use berth_substitution::{Dialect, Error, Language, Problem, Shape, Syntax, Value};

use crate::templates::{SHELL, assert_refused, assert_results, list, render, segments, text};

const AWKWARD: &str = "O'Brien \"$(date)\"; \\ [*]";

fn command(entrypoint: &[&str], arguments: &[&str], value: &Value) -> Result<Vec<String>, Error> {
    let entrypoint = Vec::from_iter(entrypoint.iter().map(|word| (*word).to_owned()));
    let arguments = arguments.iter().map(|argument| segments(argument, std::slice::from_ref(value)));
    substitute_all(&entrypoint, &Vec::from_iter(arguments))
}

fn file(name: &str, content: &str, command: &[&str]) -> Syntax {
    let mut scripts = Scripts::default();
    scripts.add_commands(&command.join(" "));
    Syntax::of_file(name, content, false, &scripts, 0)
}

#[test]
fn ordinary_scripts_take_any_value() {
    for template in [
        "echo \"got §\" > \"$BERTH_OUTPUT\"",
        "pg_dump --dbname=§ | gzip > §.sql.gz",
        "awk -F, -v name=§ '$1 == name { n++ } END { print n }' §",
        "awk -f add.awk \"§\"",
        "ls § | sed s/^/shop=/ > $BERTH_OUTPUT",
        "sed -i -e 's/a/b/' §",
        "echo § | sed -n 1p | tr a b",
        "echo '{\"a\": \"§\"}' | jq",
        "echo § | jq -r --arg name § '.[$name]'",
        "echo § | python3 -m json.tool",
        "echo § | python3 -u load.py -c § --day §",
        "echo § | perl -ne 'print' - §",
        "echo § | psql -c 'copy t from stdin'",
        "echo § | ssh host 'cat > file'",
        "echo § | flock lock cat",
        "echo $(( $(cat \"§\"/*.count | paste -sd+) )) letters",
        "python3 -c 'import sys; print(sys.argv[1])' §",
        "psql -v name=§ -f load.sql §",
        "sqlite3 -csv -separator § § 'select 1'",
        "bash -eo pipefail load.sh §",
        "ssh -i § deploy@host uptime",
        "rsync -a -e ssh § §",
        "find § -name § -exec grep -c § {} \\;",
        "find . -exec sh -c 'mv \"$1\" \"$2\"' sh {} § \\;",
        "echo § | xargs -n1 -I{} cp {} §",
        "sudo -u app env A=§ timeout 5m ./load §",
        "sudo apt-get install jq §",
        "timeout 60 grep sed §",
        "docker run --rm -e A=§ etl load §",
        "curl -fsS -d \"name=§\" \"https://example.com/§\"",
        ". ./lib.sh §; source \"§\"; read -p \"§ [y/n]\" answer",
        "diff <(sort §) §; bash load.sh <(cat §)",
        "eval \"$(ssh-agent)\"; echo §",
        "trap 'rm -f \"$tmp\"' EXIT; tmp=§",
        "export A=§; readonly B=\"§\"; declare -a c=(§); read -r d <<< §",
        "[ § -eq 1 ] || [[ $(wc -l < §) -gt 0 ]]",
        "(echo a) > run.sh\necho §",
        "{ echo § >&2; echo ls; } | sh\necho §",
        "for x in a; do echo ls; done | sh; echo § | tee log.txt",
        "cat > settings.json <<EOF\n§\nEOF",
        "case § in sh | bash) echo § ;; esac",
    ] {
        let result = render(SHELL, template, &[text(AWKWARD)]);
        assert!(result.is_ok(), "{template}: {result:?}");
    }
}

#[test]
fn code_within_a_script_takes_only_plain_values() {
    for template in [
        "eval \"echo §\"",
        "command eval echo §",
        "function f { eval §; }",
        "x=$(eval \"echo $(echo §)\")",
        "trap 'rm §' EXIT",
        "declare -a x=\"§\"",
        "sh -c \"echo §\"",
        "$SHELL -c \"echo §\"",
        "sudo -u app /bin/bash -lc 'echo §'",
        "find . -exec sh -c 'echo §' \\;",
        "\"${SHELL:-sh}\" -c \"echo §\"",
        "source <(echo \"ls §\")",
        ". /dev/stdin <<EOF\nls §\nEOF",
        "sudo -iu app <<EOF\nls §\nEOF",
        "echo \"ls §\" &> run.sh",
        "su app -c 'echo §'",
        "su - app <<EOF\necho §\nEOF",
        "echo \"echo §\" | at now",
        "echo § | xargs -I{} sh -c 'echo {}'",
        "ssh -p 22 host ls §",
        "timeout 5 ssh host \"ls '§'\"",
        "ssh host <<EOF\nls §\nEOF",
        "echo \"ls §\" |\n  bash",
        "(echo \"ls §\") | sh",
        "for x in a; do if :; then echo \"ls §\"; fi; done | sh",
        "cat > run.sh <<'EOF'\nls §\nEOF",
        "echo \"ls §\" | sudo tee run.sh",
        "python3 -c \"print('§')\"",
        "python3 - <<EOF\nprint('§')\nEOF",
        "perl -ne 'print \"§\"'",
        "node -e 'console.log(\"§\")'",
        "awk -F, '$1 == \"§\"' file",
        "sed \"s/a\\/b/§/g\" file",
        "jq -r '.§' file",
        "psql -tAc \"select '§'\"",
        "{ echo begin; echo \"select '§';\"; } | psql",
        "sqlite3 -csv db \"select '§'\"",
        "sqlite3 db 'select 1' \"select '§'\"",
        "Q=\"select '§'\"; psql -c \"$Q\"",
        "V=§; export Q=\"select '${V}'\"; psql <<E\n$Q\nE",
        "Q=$(cat <<E\nselect '§'\nE\n); psql -c \"$Q\"",
        "CMD=\"echo §\"; eval \"$CMD\"",
        "CMD=\"echo §\"; sh -c \"$CMD\"",
    ] {
        assert!(render(SHELL, template, &[text("eu_1")]).is_ok(), "{template}");
        let result = render(SHELL, template, &[text(AWKWARD)]);
        assert!(matches!(result, Err(Error { problem: Problem::Code(_), .. })), "{template}: {result:?}");
    }
}

#[test]
fn a_shell_variable_is_code_only_where_it_is_pasted_into_code() {
    for template in [
        "V=§; psql -v v=\"$V\" -f q.sql",
        "export V=§; sh -c 'echo \"$V\"'",
        "N=$(grep -c \"§\" file); psql -c \"select $N\"",
    ] {
        assert!(render(SHELL, template, &[text(AWKWARD)]).is_ok(), "{template}");
    }
    assert!(render(SHELL, "V=§; psql -c \"select '$V'\"", &[text("Acme (EU)")]).is_ok());
    assert_refused(
        SHELL,
        &[["V=§; psql -c \"select $V\"", "1 or true"], ["n=§; echo $((n + 1))", "a[$(id)]"]],
    );
}

#[test]
fn code_takes_what_cannot_end_its_string_or_start_a_comment() {
    for [template, value] in [
        ["python3 -c \"print('§')\"", "https://x.example/a(1)?b=1&c=2"],
        ["psql -c \"select '§'::jsonb\"", "{\"a\": 1}"],
        ["psql -c \"select 1 where 1 in (§)\"", "1,2"],
    ] {
        assert!(render(SHELL, template, &[text(value)]).is_ok(), "{template}");
    }
    assert_refused(SHELL, &[["psql -c \"select 5-§ where false\"", "-3"]]);
}

#[test]
fn a_refusal_shows_the_form_with_env() {
    let message = render(SHELL, "eval echo §", &[text("a; b")]).unwrap_err().to_string();
    assert!(message.starts_with("cannot substitute `params.v`: "), "{message}");
    assert!(message.contains("`eval`") && message.contains("env: { VALUE: \"${params.v}\" }"), "{message}");
}

#[test]
fn code_in_a_command_takes_only_plain_values() {
    for arguments in [
        &["python3.12", "-u", "-c", "print('§')"][..],
        &["uv", "run", "python", "-c", "print('§')"],
        &["ruby", "-e", "1", "-e", "puts '§'"],
        &["Rscript", "-e", "print('§')"],
        &["awk", "/§/ { print }", "file"],
        &["sed", "-e", "s/a/§/", "file"],
        &["ssh", "host", "ls §"],
        &["ssh", "host", "ls", "§"],
        &["env", "A=b", "ssh", "host", "sh", "-c", "ls §"],
        &["watch", "-n", "1", "ls §"],
        &["spark-sql", "-e", "select '§'"],
        &["psql", "--command=select '§'"],
    ] {
        let plain = Vec::from_iter(arguments.iter().map(|argument| argument.replace('§', "eu_1")));
        assert_eq!(command(&[], arguments, &text("eu_1")), Ok(plain));
        assert!(command(&[], arguments, &text(AWKWARD)).is_err(), "{arguments:?}");
    }
}

#[test]
fn a_value_is_never_an_option_of_ssh() {
    assert_refused(SHELL, &[["ssh § uptime", "-oProxyCommand=id"], ["ssh host § x", "-oProxyCommand=id"]]);
    for arguments in [["ssh", "§", "uptime"], ["ssh", "host", "§"]] {
        assert!(command(&[], &arguments, &text("-oProxyCommand=id")).is_err());
    }
    assert!(command(&[], &["ssh", "host", "ls", "§"], &text("-l")).is_ok());
}

#[test]
fn sed_takes_what_cannot_end_its_part_of_the_script() {
    let sed = Syntax::Code { language: Language::Sed, runner: "`sed`" };
    assert_results(
        sed,
        &[
            ["s|/old|§|g", "/new/a b", "s|/old|/new/a b|g"],
            ["1,§p", "5", "1,5p"],
            ["/a/i §", "b/c", "/a/i b/c"],
        ],
    );
    assert_refused(
        sed,
        &[["s/a/§/", "b/w x"], ["s_a_§_", "b_e"], ["s/a/b/§", "e"], ["/a/§", "e id"], ["1,§p", "2e"]],
    );
}

#[test]
fn ordinary_arguments_and_whole_scripts_pass_unchanged() {
    for arguments in [
        &["echo", "hello, §"][..],
        &["grep", "-c", "§", "-e", "§"],
        &["python3", "app.py", "-c", "§"],
        &["python3", "-c", "import sys", "§"],
        &["sh", "run.sh", "§"],
        &["sh", "-c", "wc -l \"$@\"", "sh", "§"],
        &["awk", "-v", "a=§", "{ print a }", "§"],
        &["sh", "-c", "§"],
        &["python3", "-c", "§"],
        &["psql", "-c", "§"],
        &["ssh", "host", "§"],
    ] {
        let expected = Vec::from_iter(arguments.iter().map(|argument| argument.replace('§', AWKWARD)));
        assert_eq!(command(&[], arguments, &text(AWKWARD)), Ok(expected));
    }
    assert_results(Syntax::Verbatim, &[["a §", "'\n$(b)", "a '\n$(b)"]]);
}

#[test]
fn a_list_repeats_its_argument() {
    let files = list(&["a b", "c\nd"], Shape::Each);
    assert_eq!(command(&[], &["wc", "--in=§.csv"], &files).unwrap(), ["wc", "--in=a b.csv", "--in=c\nd.csv"]);
    assert_eq!(command(&[], &["wc", "§"], &list(&[], Shape::Each)).unwrap(), ["wc"]);
    assert!(command(&[], &["ssh", "host", "wc", "§"], &files).is_err());
}

#[test]
fn a_shell_is_found_in_an_entrypoint_and_behind_a_wrapper() {
    let script = render(SHELL, "echo §", &[text(AWKWARD)]).unwrap();
    for (entrypoint, arguments) in [
        (&[][..], &["sh", "-c", "echo §"][..]),
        (&[], &["/bin/bash", "-euo", "pipefail", "-c", "echo §"]),
        (&[], &["timeout", "5", "busybox", "sh", "-ec", "echo §"]),
        (&["/bin/sh", "-c"], &["echo §"]),
        (&["bash"], &["-c", "echo §"]),
        (&["/entrypoint.sh"], &["sh", "-c", "echo §"]),
    ] {
        assert_eq!(
            command(entrypoint, arguments, &text(AWKWARD)).unwrap().last(),
            Some(&script),
            "{arguments:?}"
        );
    }
}

#[test]
fn a_file_is_known_by_its_first_line_its_use_or_its_name() {
    for (name, content, command, expected) in [
        ("run", "#!/usr/bin/env bash\n", &[][..], SHELL),
        ("bin/run.sh", "", &[], SHELL),
        ("run.txt", "", &["sh", "-e", "./run.txt"], SHELL),
        ("a.env", "", &["sh", "-c", ". ./a.env; load"], SHELL),
        ("a.env", "", &["sh", "-c", "if :; then source a.env; fi"], SHELL),
        ("a.env", "", &["sh", "-c", "grep . a.env"], Syntax::Settings),
        ("c.json", "", &["jq", ".", "c.json"], Syntax::Json),
        ("c.yaml", "", &["load", "--shell", "bash", "c.yaml"], Syntax::Yaml),
        ("query", "", &["sh", "-c", "psql < query"], Syntax::Sql(Dialect::Unknown)),
        ("body", "{\"a\": 1}", &[], Syntax::Json),
        ("names", "a", &["sh", "-c", "python3 app.py names < names"], Syntax::Verbatim),
    ] {
        assert_eq!(file(name, content, command), expected, "{name} in {command:?}");
    }

    for (name, content) in [
        ("Makefile", "all:\n\techo §"),
        ("a.py", "print('§')"),
        ("a.awk", "/§/"),
        ("run", "#!/usr/bin/perl\nprint '§'"),
    ] {
        let syntax = file(name, content, &[]);
        assert_results(syntax, &[[content, "eu-1", &content.replace('§', "eu-1")]]);
        assert_refused(syntax, &[[content, "$(shell id)"], [content, "a'b"], [content, "a\nb"]]);
    }
}
