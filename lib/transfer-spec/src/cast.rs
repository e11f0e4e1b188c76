//! The lossy conversions that a spec permits for a column.
//!
//! A cast is a comma-separated list of rules, as in `round, zone=Europe/Berlin`. Each rule may appear once.
//!
//! | Rule | Permits |
//! |---|---|
//! | `round` | rounding a number or a time to the digits of the column |
//! | `truncate` | cutting off digits, the time of day, or the end of a text |
//! | `zone=ZONE` | converting to or from local time in `UTC`, an offset (`+02:00`) or an IANA time zone |
//! | `format=FORMAT` | parsing dates and times with a `strptime` format. Must be last, and may contain commas |
//! | `zero_date_to_null` | storing MySQL's `0000-00-00` as NULL |
//! | `strip_nul` | removing NUL characters from text |
//! | `nonzero_is_true` | storing any integer other than 0 as true |

use crate::Error;

/// Maximum length of a cast in bytes, which also bounds the number of rules.
const MAX_LEN: usize = 256;
const RULES: &str =
    "round, truncate, zone=ZONE, format=FORMAT, zero_date_to_null, strip_nul or nonzero_is_true";

/// The conversions permitted for one column.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cast {
    pub excess: Option<Excess>,
    pub zone: Option<Zone>,
    /// A `strptime` format, such as `%d/%m/%Y`.
    pub format: Option<String>,
    pub zero_date_to_null: bool,
    pub strip_nul: bool,
    pub nonzero_is_true: bool,
}

/// What happens to the part of a value that the column cannot hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excess {
    /// Round to the nearest value, and halves away from zero.
    Round,
    Truncate,
}

/// The time zone of timestamps that have none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Zone {
    /// Seconds east of UTC.
    Offset(i32),
    /// An IANA name. It is safe to use as a relative path.
    Named(String),
}

impl Cast {
    /// Parses the value of one entry of `cast`.
    ///
    /// # Errors
    /// Returns an error if the text is too long, or a rule is unknown, malformed or repeated.
    pub fn parse(text: &str) -> Result<Cast, Error> {
        if text.len() > MAX_LEN {
            return Err(invalid(format!("it is longer than {MAX_LEN} bytes")));
        }

        let mut cast = Cast::default();
        let mut rest = Some(text);
        while let Some(text) = rest.map(str::trim) {
            if let Some(format) = text.strip_prefix("format=") {
                if !format.contains('%') || format.contains("format=") {
                    return Err(invalid("`format` requires one pattern, such as %d/%m/%Y".to_owned()));
                }
                cast.format = Some(format.to_owned());
                break;
            }

            let (rule, others) = match text.split_once(',') {
                Some((rule, others)) => (rule, Some(others)),
                None => (text, None),
            };
            cast.add(rule.trim())?;
            rest = others;
        }

        if cast.format.as_ref().is_some_and(|format| format.contains("zone=")) {
            return Err(invalid("`format` must be the last rule".to_owned()));
        }
        Ok(cast)
    }

    fn add(&mut self, rule: &str) -> Result<(), Error> {
        let is_repeated = match (rule, rule.strip_prefix("zone=")) {
            (_, Some(zone)) => self.zone.replace(Zone::parse(zone)?).is_some(),
            ("round", _) => self.excess.replace(Excess::Round).is_some(),
            ("truncate", _) => self.excess.replace(Excess::Truncate).is_some(),
            ("zero_date_to_null", _) => std::mem::replace(&mut self.zero_date_to_null, true),
            ("strip_nul", _) => std::mem::replace(&mut self.strip_nul, true),
            ("nonzero_is_true", _) => std::mem::replace(&mut self.nonzero_is_true, true),
            _ => return Err(invalid(format!("unknown rule `{rule}`; use {RULES}"))),
        };

        if is_repeated {
            return Err(invalid(format!("`{rule}` repeats or contradicts an earlier rule")));
        }
        Ok(())
    }
}

impl Zone {
    fn parse(text: &str) -> Result<Zone, Error> {
        let is_part = |part: &str| {
            part.starts_with(|c: char| c.is_ascii_alphabetic())
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "_+-".contains(c))
        };

        match Zone::parse_offset(text) {
            Some(seconds) => Ok(Zone::Offset(seconds)),
            None if text == "UTC" => Ok(Zone::Offset(0)),
            None if text.split('/').all(is_part) => Ok(Zone::Named(text.to_owned())),
            None => Err(invalid(format!("`{text}` is not a time zone; use UTC, +02:00 or Europe/Berlin"))),
        }
    }

    fn parse_offset(text: &str) -> Option<i32> {
        let (sign, rest) = text.split_at_checked(1)?;
        let sign = match sign {
            "+" => 1,
            "-" => -1,
            _ => return None,
        };

        let (hours, minutes) = rest.split_once(':')?;
        let hours = hours.parse::<u8>().ok()?;
        let minutes = minutes.parse::<u8>().ok()?;
        if hours >= 24 || minutes >= 60 {
            return None;
        }

        let seconds = i32::from(hours) * 3600 + i32::from(minutes) * 60;
        Some(sign * seconds)
    }
}

fn invalid(reason: String) -> Error {
    Error::new("cast", format!("invalid `cast`: {reason}"))
}

/// Checks the value of one entry of `types`. It becomes part of a statement, so it must not be able to end the
/// definition of its column.
pub(crate) fn parse_sql_type(text: &str) -> Result<String, Error> {
    // A CQL type such as `map<text, int>`. Anywhere else, `<` would be an operator that hides commas.
    let is_generic = text.split_once('<').is_some_and(|(name, parameters)| {
        name.chars().all(char::is_alphabetic)
            && parameters.chars().all(|c| c.is_alphanumeric() || " _,<>".contains(c))
            && is_enclosed(text, '<', '>')
    });

    // An SQL type such as `numeric(12, 2)[]`.
    let is_plain =
        text.chars().all(|c| c.is_alphanumeric() || " _.[](),".contains(c)) && is_enclosed(text, '(', ')');
    if text.len() <= MAX_LEN && text.starts_with(char::is_alphabetic) && (is_generic || is_plain) {
        return Ok(text.to_owned());
    }

    Err(Error::new("types", "invalid `types`: use the name of an SQL type, such as numeric(12,2)".to_owned()))
}

/// Returns `true` if the brackets `open` and `close` are balanced and enclose every comma.
fn is_enclosed(text: &str, open: char, close: char) -> bool {
    let mut depth = 0_usize;
    for c in text.chars() {
        if depth == 0 && (c == close || c == ',') {
            return false;
        }

        if c == open {
            depth += 1;
        } else if c == close {
            depth -= 1;
        }
    }
    depth == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_rules_and_a_format_with_commas() {
        let cast = Cast::parse("round, zone=-03:30,format=%b %d, %Y").unwrap();
        assert_eq!((cast.excess, cast.zone), (Some(Excess::Round), Some(Zone::Offset(-12_600))));
        assert_eq!(cast.format.as_deref(), Some("%b %d, %Y"));
    }

    #[test]
    fn rejects_unknown_repeated_and_long_rules() {
        let long = format!("format={}", "%d".repeat(200));
        for text in
            ["", "round,", "floor", "round,truncate", "strip_nul,strip_nul", "zone=../x", "format=", &long]
        {
            assert!(Cast::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn type_cannot_end_its_column_definition() {
        assert!(parse_sql_type("numeric(12, 2)[]").is_ok());
        assert!(parse_sql_type("map<text, frozen<list<int>>>").is_ok());
        for text in [
            "",
            "int, x int",
            "int); DROP TABLE t",
            "int --",
            "char(3",
            "int default 1<2, x int",
            "list<int>, x text",
            "list<int",
        ] {
            assert!(parse_sql_type(text).is_err(), "{text}");
        }
    }
}
