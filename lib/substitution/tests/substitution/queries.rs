//! SQL, and the query strings of search engines.

use berth_substitution::{Dialect, Origin, Problem, Shape, Syntax, Value};

use crate::templates::{assert_refused, assert_results, list, render, text};
use crate::tools::Templates;

const POSTGRES: Syntax = Syntax::Sql(Dialect::Postgres);
const SCRIPT: Syntax = Syntax::Sql(Dialect::Unknown);

/// SQLite's strings and comments are those of standard SQL.
const QUOTED: &[&str] = &[
    "SELECT '§', count(*) FROM orders WHERE customer = '§'",
    "SELECT 'it''s §', '§§''' AS \"it's\"",
    "SELECT 1 AS \"§\", '§'",
    "-- it's §\nSELECT /* it's § */ '--§', '/*§'",
];

#[test]
fn quoted_values_arrive_in_standard_sql() {
    for dialect in [Dialect::Postgres, Dialect::Oracle, Dialect::SqlServer] {
        Templates { syntax: Syntax::Sql(dialect), total: QUOTED, partial: &[] }.check_in_python("sql");
    }
    Templates { syntax: SCRIPT, total: &[], partial: QUOTED }.check_in_python("sql");
}

#[test]
fn an_unquoted_value_is_a_literal() {
    assert_results(
        POSTGRES,
        &[
            ["select * from t where a = §", "x' or 'a'='a", "select * from t where a = 'x'' or ''a''=''a'"],
            ["select * from t where a = §", "a", "select * from t where a = 'a'"],
            ["select * from t where a = §", "1 or true", "select * from t where a = '1 or true'"],
            ["select * from t where a > 1 limit §", "10", "select * from t where a > 1 limit 10"],
            ["select 1 -§", "-1", "select 1 -(-1)"],
            ["select 1 where a !=§", "-1.5", "select 1 where a != -1.5"],
        ],
    );
    assert_results(Syntax::Sql(Dialect::Mysql), &[["select 1 where a = §", "0", "select 1 where a = '0'"]]);

    let query = |items| render(POSTGRES, "select 1 where a in (§)", &[list(items, Shape::Each)]).unwrap();
    assert_eq!(query(&["a", "b'"]), "select 1 where a in ('a', 'b''')");
    assert_eq!(query(&[]), "select 1 where a in (NULL)");

    let stored = Value { was_code: true, ..text("a > 1") };
    assert_eq!(render(POSTGRES, "select 1 where §", &[stored]).unwrap_err().problem, Problem::WasCode);
}

#[test]
fn a_plain_identifier_may_be_a_name_or_a_part_of_one() {
    let date = Value { origin: Origin::Berth, ..text("20260131") };
    assert_eq!(render(POSTGRES, "select * from orders_§", &[date]).unwrap(), "select * from orders_20260131");
    assert_results(
        POSTGRES,
        &[
            ["select * from §.orders", "eu", "select * from eu.orders"],
            ["select * from §", "eu.orders", "select * from eu.orders"],
            ["select * from t order by a §", "desc", "select * from t order by a desc"],
        ],
    );
    assert_refused(POSTGRES, &[["select * from orders_§", "a, secrets"], ["select 1 where § = 1", "a"]]);
    assert_refused(
        POSTGRES,
        &[
            ["select id, § from t", "amount"],
            ["select § from t", "id,name"],
            ["select § from t", "*"],
            ["select count(distinct §) from t", "amount"],
            ["select 1 where true and § is null", "amount"],
            ["select 1 where lower(§) = 'a'", "name"],
        ],
    );
    assert_results(
        POSTGRES,
        &[
            ["select a = § from t", "b", "select a = 'b' from t"],
            ["select 1 where a in (1, §)", "b", "select 1 where a in (1, 'b')"],
            ["select 1 where a between 'a' and §", "b", "select 1 where a between 'a' and 'b'"],
        ],
    );
}

#[test]
fn each_dialect_has_its_own_strings() {
    assert_results(POSTGRES, &[["select '§', E'§'", "\\'", "select '\\''', E'\\\\'''"]]);
    assert_refused(POSTGRES, &[["select $a$§$a$", "$a$"], ["select E'\\§'", "'"]]);
    assert_results(
        Syntax::Sql(Dialect::Mysql),
        &[["# it's\nselect 'a\\'§', `§`", "\\'`", "# it's\nselect 'a\\'\\\\''`', `\\'```"]],
    );
    assert_results(Syntax::Sql(Dialect::SqlServer), &[["select [§] = §", "]'", "select []]'] = N']'''"]]);
    assert_refused(Syntax::Sql(Dialect::Oracle), &[["select q'[§]' from dual", "]'"]]);
    assert_results(Syntax::Sql(Dialect::OData), &[["Name eq '§'", "O'Brien", "Name eq 'O''Brien'"]]);
}

#[test]
fn a_script_for_a_client_takes_no_value_that_the_client_would_interpret() {
    assert_results(
        SCRIPT,
        &[
            ["create database §;", "app", "create database app;"],
            ["delete from t where id = §;", "7", "delete from t where id = 7;"],
            ["\\copy t from '§' csv", "/in/a.csv", "\\copy t from '/in/a.csv' csv"],
        ],
    );
    assert_refused(
        SCRIPT,
        &[
            ["select '§';", "\\"],
            ["delete from t where id = §;", "id"],
            ["create database §;", "a; drop database b"],
            ["do $$ begin perform '§'; end $$;", "a'b"],
            ["\\copy t from '§' csv", "a\n\\! id"],
            ["select 1;\n.import '§' t", "a\n.shell id"],
        ],
    );
}

#[test]
fn a_whole_query_passes_unchanged() {
    for location in ["pg://crm/", "mongodb://docs/a", "es://search/pages", "connector://a/"] {
        assert_results(Syntax::of_query(location, "${params.v}"), &[["§", "a = 'b' {", "a = 'b' {"]]);
    }
}

#[test]
fn a_value_is_one_term_of_a_search() {
    assert_results(
        Syntax::Lucene,
        &[
            ["name:§", "acme", "name:acme"],
            ["name:§", "a OR *:*", "name:\"a OR *:*\""],
            ["a\n§\nb", "OR", "a\n\"OR\"\nb"],
            ["name:\"§\"", "a\" b\\", "name:\"a\\\" b\\\\\""],
            ["name:§*", "a b", "name:a\\ b*"],
            ["day:[§ TO *]", "2026-01-31", "day:[2026-01-31 TO *]"],
        ],
    );
    assert_refused(Syntax::Lucene, &[["size:§*", ">1"]]);
}
