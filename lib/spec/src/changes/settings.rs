//! The settings inside a value of the canonical text, such as `from` and `to` in `{ from: "a", to: "b" }`.

/// Returns the settings with their texts; `None` for a value without settings.
pub(super) fn settings(value: &str) -> Option<Vec<(&str, &str)>> {
    if let Some(lines) = value.strip_prefix('\n') {
        return lines.lines().map(pair).collect();
    }
    split(value.strip_prefix("{ ")?.strip_suffix(" }")?).into_iter().map(pair).collect()
}

/// Splits `a: 1, b: [2, 3]` at the commas outside of quotes and brackets.
fn split(text: &str) -> Vec<&str> {
    let (mut parts, mut from) = (Vec::new(), 0);
    let (mut depth, mut quoted, mut escaped) = (0, false, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[from..at]);
                from = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[from..]);
    parts
}

/// Splits `name: value`. Names in quotes lose these.
fn pair(text: &str) -> Option<(&str, &str)> {
    let text = text.trim();
    if let Some(rest) = text.strip_prefix('"') {
        return rest.split_once("\": ");
    }
    text.split_once(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_end_at_the_commas_outside_of_quotes_and_brackets() {
        let value = r#"{ from: "a, \"b", drop: ["x", "y"], rename: { "c": "d" } }"#;
        let found = settings(value).unwrap();
        assert_eq!(
            found,
            [("from", r#""a, \"b""#), ("drop", r#"["x", "y"]"#), ("rename", r#"{ "c": "d" }"#)]
        );
        let lines = "\n      \"HOST\": \"db: 1\"\n      \"PORT\": \"2\"";
        assert_eq!(settings(lines).unwrap(), [("HOST", "\"db: 1\""), ("PORT", "\"2\"")]);
        assert_eq!(settings("[1, 2]"), None);
    }
}
