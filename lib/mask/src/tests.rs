//! Tests of recognizing secrets. The escaped forms come from real encoders where a host has them.

use std::process::Command;

use super::*;

/// Prints each argument as Python's encoders and Bash write it, one form per line, and as two encoders in a row do.
const ENCODERS: &str = r#"
import html, json, shlex, subprocess, sys, urllib.parse as url
def bash(text):
    return subprocess.check_output(["bash", "-c", 'printf %q "$0"', text], text=True)
encoders = [
    json.dumps, lambda text: json.dumps(text, ensure_ascii=False), repr, ascii, lambda text: repr(text.encode()),
    html.escape, shlex.quote, url.quote, url.quote_plus, lambda text: text.replace('"', '""'),
    lambda text: text.encode("ascii", "xmlcharrefreplace").decode(),
]
for secret in sys.argv[1:]:
    once = [encode(secret) for encode in encoders] + [bash(secret)]
    print("\x01".join(once + [encode(text) for text in once for encode in encoders]))
"#;

fn masked(secret: &str, text: &str) -> String {
    Matcher::new([secret]).mask_text(text)
}

/// Masks `text` in pieces of `size` bytes.
fn streamed(matcher: &Matcher, text: &str, size: usize) -> String {
    let mut stream = Stream::default();
    let mut bytes: Vec<u8> =
        text.as_bytes().chunks(size).flat_map(|piece| stream.push(matcher, piece)).collect();
    bytes.extend(stream.flush());
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn recognizes_any_mix_of_escapes() {
    for form in [
        "Summer&Tail2024",
        r"Summer\u0026Tail2024",
        r"Summer\\u0026amp;Tail2024",
        r"Summer\x26Tail2024",
        r"Summer\046Tail2024",
        r"Summer\u{26}Tail2024",
        r"Summer\U00000026Tail2024",
        r"Summer\&Tail2024",
        "Summer&amp;Tail2024",
        "Summer&#38;Tail2024",
        "Summer&#x26;Tail2024",
        "Summer%26Tail2024",
        "%53ummer%2526Tail2024",
    ] {
        let matcher = Matcher::new(["Summer&Tail2024"]);
        let expected = format!("pw={}&x", "*".repeat(form.len()));
        for size in 1..form.len() + 6 {
            assert_eq!(streamed(&matcher, &format!("pw={form}&x"), size), expected, "{form} {size}");
        }
    }
}

#[test]
fn recognizes_what_python_and_bash_print_for_every_punctuation() {
    let punctuation = ('!'..='~').filter(char::is_ascii_punctuation).chain([' ', '\t', 'ä', '😀']);
    let mut secrets: Vec<String> = punctuation.map(|mark| format!("QQ{mark}ZZ{mark}{mark}QQ")).collect();
    secrets.extend([r#"QQ'"\ZZ"#, r"QQ%41&lt;\tZZ", r"QQ&ZZ\", r"QQ\äZZ", "&QQ/ZZ="].map(str::to_owned));

    let output =
        Command::new("python3").args(["-X", "utf8", "-c", ENCODERS]).args(&secrets).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(printed.lines().count(), secrets.len(), "{}", String::from_utf8_lossy(&output.stderr));

    for (secret, forms) in secrets.iter().zip(printed.lines()) {
        let matcher = Matcher::new([secret]);
        for form in forms.split('\x01') {
            for result in [matcher.mask_text(form), streamed(&matcher, form, 1)] {
                assert!(!result.contains(['Q', 'Z']), "{secret} as {form} became {result}");
            }
        }
    }
}

#[test]
fn leaves_other_text_alone() {
    for (secret, text) in [
        ("Summer&Tail2024", "SummerTail2024 Summer-Tail2024 Summer%20Tail2024 Summer&Tail2023"),
        ("++++", "    indented"),
        (r#""user": "ann","#, "'user': 'ann',"),
        ("abc", "abc"),
    ] {
        assert_eq!(masked(secret, text), text);
    }
}

#[test]
fn masks_credentials_inside_a_secret_but_not_the_host_or_the_user() {
    let printed = "host=db.example user=reader password=tiger/77";
    for secret in [
        "postgres://reader:tiger%2F77@db.example/x",
        "postgres://reader:tiger/77@db.example:5432/x",
        "jdbc:postgresql://db.example:5432/x?user=reader&password=tiger%2F77&ssl=true",
        "host=db.example password=tiger/77 user=reader",
        "host=db.example password = 'tiger/77' user=reader",
        "AccountName=reader;AccountKey=tiger/77;EndpointSuffix=db.example",
        "Password=tiger/77;Server=db.example;User Id=reader",
        "Server=db.example;Client Secret=tiger/77;User Id=reader",
        "reader:tiger/77@tcp(db.example:3306)/x",
        "Server=db.example;UID=reader;PWD={tiger/77}",
        "db.example:6380,password=tiger/77,user=reader",
        "https://db.example/reader?sv=2024&sig=tiger%2F77",
        r#"{"host": "db.example", "url": "redis://reader:tiger/77@db.example"}"#,
        r#"{"host": "db.example", "user": "reader", "nested": [{"api-key": "tiger/77"}]}"#,
    ] {
        assert_eq!(masked(secret, printed), "host=db.example user=reader password=********", "{secret}");
    }
    assert_eq!(
        masked("https://db.example:8443/users/reader@example", "8443/users/reader"),
        "8443/users/reader"
    );
}

#[test]
fn short_password_from_a_url_does_not_fail_an_output() {
    let url = "postgres://postgres:postgres@db/x";
    let matcher = Matcher::new([url, "a=1;AccountKey=0123456789abcdef", "pwd=0123456789abcde_;a=1", "whole"]);
    assert_eq!(matcher.find_in_output(b"engine=postgres\n"), None);
    assert_eq!(matcher.mask_text("engine=postgres"), "engine=********");

    for output in [url, "0123456789abcdef", "whole"] {
        assert_eq!(matcher.find_in_output(format!("a=2\nb={output}\n").as_bytes()), Some(2), "{output}");
    }
}

#[test]
fn finds_a_secret_across_the_chunks_of_a_file() {
    let lines = usize::try_from(CHUNK_BYTES).unwrap() / 64 - 1;
    let file = format!("{}{}swo%72dfish", format!("{}\n", "x".repeat(63)).repeat(lines), "y".repeat(60));
    assert_eq!(Matcher::new(["swordfish"]).find_in_file(file.as_bytes()).unwrap(), Some(lines + 1));
}

#[test]
fn masks_lines_trimmed_lines_and_colorized_secrets() {
    let matcher = Matcher::new([" pass1word \r\nxy\nsecond"]);
    for size in 1..40 {
        let result = streamed(&matcher, "pass1word,xy,second,pass\x1b[31m1\x1b[mword", size);
        assert_eq!(result, "*********,xy,******,****\x1b[31m*\x1b[m****");
    }
}

#[test]
fn holds_back_only_what_could_start_a_secret() {
    let matcher = Matcher::new(["swordfish"]);
    for (text, held) in [("a sword\n", 0), ("a swordfish", 0), ("a sword", 5), ("a sw%6", 4), ("50% done", 0)]
    {
        let mut stream = Stream::default();
        stream.push(&matcher, text.as_bytes());
        assert_eq!(stream.held_bytes(), held, "{text}");
    }
}

#[test]
fn finds_exactly_the_secret_bytes_in_all_short_texts() {
    let all = ["abab", "babab", "aababb", "babb", "bbbbbbb", "bbbb", "aaabababa"];
    let matcher = Matcher::new(all);
    for bits in 0..1 << 11 {
        let text: String = (0..11).map(|at| if bits >> at & 1 == 0 { 'a' } else { 'b' }).collect();
        let mut expected = text.clone();
        for (start, value) in (0..11).flat_map(|start| all.map(|value| (start, value))) {
            if text[start..].starts_with(value) {
                expected.replace_range(start..start + value.len(), &"*".repeat(value.len()));
            }
        }
        assert_eq!(matcher.mask_text(&text), expected);
        assert_eq!(streamed(&matcher, &text, 1 + bits % 3), expected);
    }
}

#[test]
fn masks_everything_if_the_values_are_too_large() {
    let matcher = Matcher::new(std::iter::repeat("x".repeat(64 << 10)));
    assert_eq!(streamed(&matcher, "any text", 3), "********");
    assert_eq!((matcher.find_in_output(b"a=1"), matcher.find_in_output(b"")), (Some(1), None));
}

#[test]
fn overlapping_matches_and_nested_escapes_take_linear_time() {
    let matcher = Matcher::new((4..300).map(|length| "a".repeat(length)));
    assert!(matcher.mask_text(&"a".repeat(1 << 19)).bytes().all(|byte| byte == b'*'));

    let nested = format!("aaa%{}61", "25".repeat(1 << 18));
    assert!(matcher.mask_text(&nested).bytes().all(|byte| byte == b'*'));
}

#[test]
fn long_secret_is_masked_while_little_is_held_back() {
    let secret: String = (0..3_000).map(|number| format!("{number}&")).collect();
    let matcher = Matcher::new([&secret, &format!("{}b", "a".repeat(65_535))]);
    for form in [secret.clone(), secret.replace('&', "%26")] {
        assert_eq!(streamed(&matcher, &format!("<{form}>"), 1_000), format!("<{}>", "*".repeat(form.len())));
    }

    for unfinished in ["a".repeat(65_000), format!("a\x1b[{}", "1".repeat(65_000))] {
        let mut stream = Stream::default();
        stream.push(&matcher, unfinished.as_bytes());
        assert!(stream.held_bytes() <= 4 << 10);
    }
}

#[test]
fn password_may_contain_the_separators_of_other_formats() {
    for (secret, password) in [
        ("password=Summer&Tail2024 host=db", "Summer&Tail2024"),
        ("Server=db;Password=correct horse;User Id=ann", "correct horse"),
        ("Server=db;Password=tiger&b=c", "tiger&b=c"),
        ("https://db/x?password=tiger;77&user=ann", "tiger;77"),
        ("jdbc:sqlserver://db;password={a;b}}c};x=1", "a;b}c"),
        ("mysql://ann:At@Pw#123@db/x", "At@Pw#123"),
        ("jdbc:oracle:thin:scott/tiger:77@db:1521/x", "tiger:77"),
        ("https://0123456789abcdef:x-oauth-basic@git.example/x", "0123456789abcdef"),
    ] {
        assert_eq!(masked(secret, &format!("<{password}>")), format!("<{}>", "*".repeat(password.len())));
    }
    assert_eq!(masked("Server=db;Password=correct horse;User Id=ann", "correct"), "correct");
}

#[test]
fn secret_is_masked_whole_after_any_secrets_inside_it() {
    let secrets = ["Tok3n-aaaa-bbbb-9999", "aaaa", "aaaa-bbbb", "9999", "first line\nthen aaaa again"];
    let text = "x Tok3n-aaaa-bbbb-9999 y\nthen aaaa again z";
    for subset in 0..1 << secrets.len() {
        let own = (0..).zip(secrets).filter(|(position, _)| subset >> position & 1 == 1);
        let of_node = Matcher::new(own.map(|(_, secret)| secret));
        let of_server = Matcher::after(&of_node, secrets);

        let shipped = of_node.mask_text(text);
        assert_eq!(
            streamed(&of_server, &shipped, 3),
            "x ******************** y\n*************** z",
            "{subset}"
        );
    }
}
