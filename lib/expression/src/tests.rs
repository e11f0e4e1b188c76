//! Tests of parsing, type checking and evaluating the supported subset of CEL.

use proptest::prelude::*;

use super::*;

/// Returns the type and value of a test variable. Lists hold "0", "1" and so on. `n` overflows when it is
/// negated, and any unlisted name, such as `a.gone`, has no value.
fn variable(path: &Path) -> (Type, Option<Value>) {
    let list = |length: u32| {
        (Type::List(Box::new(Type::String)), Some(Value::List((0..length).map(|n| n.to_string()).collect())))
    };
    match path.to_string().as_str() {
        "n" => (Type::Int, Some(Value::Int(i64::MIN))),
        "x" => (Type::Double, Some(Value::Double(0.5))),
        "s" | "a.b-c" => (Type::String, Some(Value::String("12".into()))),
        "side" => (Type::Choice(vec!["heads".into(), "tails".into()]), Some(Value::String("heads".into()))),
        "date" => (Type::Date, Some(Value::String("2026-12-29".into()))),
        "weekday" => (Type::Range(1..=7), Some(Value::Int(2))),
        "few" => list(3),
        "many" => list(5_000),
        _ => (Type::String, None),
    }
}

fn run(text: &str) -> Result<bool, Error> {
    let expression = Expression::parse(text)?;
    let (types, values): (Vec<_>, Vec<_>) = expression.paths().iter().map(variable).unzip();
    expression.check(&types)?;

    // The second argument is the evaluation cost spent so far.
    expression.evaluate(values, &mut 0)
}

#[test]
fn evaluates_the_subset() {
    for text in [
        "int(s) % 5 == 2 && double(s) > 11 && x < 1 && 1.0 == 1 && 1.0 in [1] && bool('true')",
        "a['b-c'] == s && has(a.`b-c`) && !has(a.gone)",
        "has(a.gone) ? a.gone == 'é' : side in ['heads']",
        "few.exists(s, s == '2') && few.all(v, v != s) && few.exists_one(v, int(v) < 1)",
        "size(few) == 3 && few[1] + string(2) == s && s.startsWith('1') && few != []",
        "((s.contains('2')) && (s.endsWith('2'))) || false",
        "date >= '2026-01-31' && date > s && s < 'a' && string(s) < string('9') && weekday + 6 == 8",
        "many.exists(v, v == '4999')",
    ] {
        assert_eq!((run(text), run(&format!("!({text})"))), (Ok(true), Ok(false)), "{text}");
    }
}

#[test]
fn reports_errors() {
    for (text, expected) in [
        ("s ==", "Syntax error"),
        ("s == 12", "cannot apply `==` to (string, int)"),
        ("s", "not bool"),
        ("side != 'head'", "`head` is not one of heads, tails"),
        ("s.matches('1')", "the function `matches` is not supported; use `contains`"),
        ("failure()", "use `tasks.NAME.failed`"),
        ("n > 0 and x > 0", "`and` is not an operator; use `&&`"),
        ("'a and b' ==", "Syntax error"),
        ("s > '1000'", "ordered alphabetically"),
        ("s <= few[0]", "ordered alphabetically"),
        ("weekday == 0", "0 is not between 1 and 7"),
        ("weekday in [6, -1]", "-1 is not between 1 and 7"),
        ("date == '20261229'", "not a date"),
        ("'2026-02-30' < date", "not a date"),
        ("bool(1)", "cannot apply `bool` to (int)"),
        ("int(true) == 1", "cannot apply `int` to (bool)"),
        ("1.0 % 2.0 == 1.0", "cannot apply `%` to (double, double)"),
        ("few.map(v, v + v) == few", "not supported"),
        ("few.all(v, few.all(w, v == w))", "not supported"),
        ("many.all(v, v in many)", "too large"),
        ("a.gone == ''", "`a.gone` has no value"),
        ("a.gone.startsWith('x')", "`a.gone` has no value"),
        ("int(side) > 0", "int"),
        ("-n > 0", "verflow"),
        ("n / -1 > 0", "verflow"),
        ("n % -1 > 0", "verflow"),
        ("n / 0 > 0", "zero"),
        ("few[n] == ''", "out of bounds"),
    ] {
        let error = run(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

/// Tries each operation with operands `A` and `B` of every type. The type checker may refuse a combination,
/// but one that it accepts must evaluate.
#[test]
fn every_accepted_signature_is_implemented() {
    let forms = "A+B A-B A*B A/B A%B -(A) !A A&&B A<B A==B A[B] int(A) double(A) bool(A) string(A) size(A) A.contains(B)";
    let values = ["true", "1", "1.0", "string(1)", "[1, 1]"];
    for form in forms.split(' ').chain(["A in B"]) {
        for (a, b) in values.iter().flat_map(|a| values.map(|b| (a, b))) {
            let text = form.replace('A', a).replace('B', b);
            let result = run(&format!("({text}) == ({text})"));
            assert!(!matches!(result, Err(Error::Evaluation(_))), "{text}: {result:?}");
        }
    }
}

#[test]
fn nesting_fits_in_half_of_a_default_stack() {
    // Each pair is repeated before and after `n`. Errors are fine; only a stack overflow fails the test.
    let shapes = [
        ("(", ")"),
        ("[", "]"),
        ("-(", ")"),
        ("int(", ")"),
        ("true?1:", ""),
        ("", "+1"),
        ("", ".a"),
        ("", "[0]"),
        ("", ".f()"),
        ("{1:", "}"),
        ("1||1&&1<1+1*(", ")"),
    ];
    let test = move || {
        for (open, close) in shapes {
            // The last depth fills the longest allowed text, less 20 bytes for what surrounds the nesting.
            for depth in (0..34).chain([(TEXT_BYTES_MAX - 20) / (open.len() + close.len())]) {
                let text = format!("({}n{})==1", open.repeat(depth), close.repeat(depth));
                let _ = (run(&text), run(&format!("few.all(v,{text})")));
            }
        }
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(test).unwrap().join().unwrap();
}

fn well_formed() -> impl Strategy<Value = String> {
    let words = |text: &'static str| prop::sample::select(text.split(' ').collect::<Vec<_>>());
    let leaves = words("n x s few gone 0 -1 9223372036854775807 1e308 0.0 'é' 'NaN' [] true");
    leaves.prop_map(str::to_owned).prop_recursive(3, 8, 2, move |inner| {
        let forms = words("A+B A-B A*B A/B A%B -A A<B A==B A[B] [A,B] int(A) double(A) bool(A) string(A) size(A) A.contains(B) A.all(s,B)");
        (forms, inner.clone(), inner).prop_map(|(form, a, b)| format!("({})", form.replace('A', &a).replace('B', &b)))
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn malformed_text_never_panics(
        text in r#"([-+!?:.,(){}\[\]'"`\\/=<&| \nrbuUxe019é😀]|'''|has\(|\.all\(|\.map\(| in |few){0,12}"#
    ) {
        let _ = run(&text);
    }

    #[test]
    fn extreme_values_never_panic(text in well_formed()) {
        let _ = run(&format!("{text} == {text}"));
    }
}
