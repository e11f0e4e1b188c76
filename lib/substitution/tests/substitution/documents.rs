//! JSON, XML, YAML, TOML, CSV, settings and the bodies of requests.

use berth_substitution::{Body, Origin, Syntax, Value};
use saphyr_parser::{Event, Parser};

use crate::templates::{assert_refused, assert_results, render, render_secret, text};
use crate::tools::Templates;

#[test]
fn values_arrive_in_json() {
    let total = &[r#"{"dry_run": true, "name": "§"}"#, r#"["a\"§\\", "\\§§", {"§": ["'§"]}]"#];
    for syntax in [Syntax::Json, Syntax::JsonQuery, Syntax::Body(Body::Json)] {
        Templates { syntax, total, partial: &[] }.check_in_python("json");
    }
}

#[test]
fn an_unquoted_value_in_json_is_one_json_value() {
    assert_results(Syntax::Json, &[["[§]", "{\"a\": 1}", "[{\"a\": 1}]"], ["[§000]", "5", "[5000]"]]);
    assert_refused(
        Syntax::Json,
        &[["{\"a\": §}", "1, \"b\": 2"], ["[§]", ""], ["[§]", "a"], ["[\"\\§\"]", "n"]],
    );

    let operator = "{\"$ne\": null}";
    assert_refused(Syntax::JsonQuery, &[["{\"a\": §}", operator]]);
    assert!(
        render(Syntax::JsonQuery, "{\"a\": §}", &[Value { origin: Origin::Typed, ..text(operator) }]).is_ok()
    );
}

#[test]
fn values_arrive_in_xml() {
    let partial = &[
        "<?xml version=\"1.0\"?><a>§<b/>§</a>",
        "<a b=\"§\" c='>§'/>",
        "<a><![CDATA[<§>]]>§</a>",
        "<a><![CDATA[§]]></a>",
        "<a><!--§--><!-- it's § -->§</a>",
        "<scripts><scriptPath>§</scriptPath></scripts>",
    ];
    Templates { syntax: Syntax::Xml, total: &[], partial }.check_in_python("xml");

    assert_results(
        Syntax::Xml,
        &[["<scripts>§</scripts><!-- § -->", "a <b", "<scripts>a &lt;b</scripts><!-- a &lt;b -->"]],
    );
    assert_refused(
        Syntax::Xml,
        &[["<a §/>", "b='c'"], ["<script>a = '§'</script>", "'"], ["<a>§</a>", "\u{1b}"]],
    );
}

#[test]
fn values_arrive_in_toml() {
    let total = &[
        "a = \"§\" # it's §\nb = 1",
        "[t]\n\"§\" = { c = [\"\\\\§\", '\\', \"§\"] }",
        "a = \"\"\"\nit's \"§\"\n§\"\"\"\"\nb = \"§\"",
    ];
    let partial = &["a = '§'", "a = '''\n\"§\n'''", "a = '''§'''"];
    Templates { syntax: Syntax::Toml, total, partial }.check_in_python("toml");

    assert_results(Syntax::Toml, &[["a = §", "1.5", "a = 1.5"], ["a = §", "[1, 2]", "a = [1, 2]"]]);
    assert_refused(Syntax::Toml, &[["a = §", "1\nb = 2"], ["a = { b = § }", "1, c = 2"]]);
}

fn read_yaml(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    for event in Parser::new_from_str(text) {
        tokens.push(match event {
            Ok((Event::Scalar(text, ..), _)) => text.into_owned(),
            Ok((other, _)) => format!("{other:?}"),
            Err(error) => return vec!["error".to_owned(), error.to_string()],
        });
    }
    tokens
}

#[test]
fn values_arrive_in_yaml() {
    let total = &[
        "a: §\nb: 1",
        "# it's §\na: § # §\n",
        "a:\n  - §\n  - b: §\n    c: &x §\n",
        "a: [§, { b: §, c: \"§\" }]",
        "a: [\n  x, §,\n  y ]",
        "{\"a\":\"§\"}",
        "a: \"\\\"§\\\\§\"",
        "a: \"one\n  two § three\"",
        "a: it's\nb: \"§\"",
        "a: |\n  it's \"\nb: §",
        "a: 'it''s: [' \nb: §",
        "k: 1\n\"§\": 2",
    ];
    let partial = &[
        "a: 'it''s §'",
        "a: §:8080",
        "a: x - §.",
        "a: x:§.",
        "a: echo x, \"§\"",
        "a: one\n  \"§\" two",
        "a: [x§y]",
        "a: |\n  §.\n  z\nb: 1",
        "- a: |- # note\n    x\n      y §.\n  b: 1",
    ];
    Templates { syntax: Syntax::Yaml, total, partial }
        .check(|texts| texts.iter().map(|text| read_yaml(text)).collect());

    assert_results(Syntax::Yaml, &[["a: §", "5", "a: 5"], ["a: db-§:5432", "1", "a: db-1:5432"]]);
    assert_refused(Syntax::Yaml, &[["a: x - §", "b: c"]]);
    let typed = Value { origin: Origin::Typed, ..text("[\"a\", \"b\"]") };
    assert_eq!(render(Syntax::Yaml, "a: §", &[typed]).unwrap(), "a: [\"a\", \"b\"]");
}

#[test]
fn values_arrive_in_csv() {
    let syntax = Syntax::Csv { delimiter: ',' };
    Templates { syntax, total: &["a,b\r\n§,§\r\n", "\"a \"\"§\",\"\n§\",§"], partial: &["a§,b"] }
        .check_in_python("csv");
}

#[test]
fn values_arrive_in_a_form() {
    let total = &["k={key}&v=§", "a=x§y&§=1"];
    Templates { syntax: Syntax::of_body(None, "k={key}&v=${params.v}"), total, partial: &[] }
        .check_in_python("form");
}

#[test]
fn a_value_adds_no_setting_header_or_placeholder() {
    assert_results(Syntax::Settings, &[["; it's\na = §", "O'Brien; b", "; it's\na = O'Brien; b"]]);
    assert_refused(
        Syntax::Settings,
        &[["a = §", "1\nb = 2"], ["a = §\nb = 2", "1\\"], ["A=\"§\"", "\""], ["root §;", "/a; autoindex on"]],
    );
    assert_refused(Syntax::Line, &[["X-Name: §", "a\r\nX-Admin: 1"], ["§", "a\nb"]]);
    assert_refused(Syntax::Body(Body::Text), &[["a §", "{key}"]]);
    assert_results(Syntax::Body(Body::Json), &[["[\"§\"]", "{key}", "[\"\\u007bkey}\"]"]]);
}

#[test]
fn secrets_are_escaped_by_the_node() {
    assert_eq!(render_secret(Syntax::Json, "[\"§\"]", "a\"b"), "[\"a\\\"b\"]");
    assert_eq!(render_secret(Syntax::Xml, "<a>§</a>", "a<b"), "<a>a&lt;b</a>");
    assert_eq!(render_secret(Syntax::Body(Body::Form), "a=§", "a&b"), "a=a%26b");
    assert_eq!(render_secret(Syntax::Json, "§\n", "{\"a\": 1}"), "{\"a\": 1}\n");
}
