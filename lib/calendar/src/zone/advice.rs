//! Advice for a name that is not a time zone.
//!
//! Similar names are no evidence of similar clocks: `Portland` is two letters from `Poland`, and `Etc/GMT+2` is four
//! hours from GMT+2. A zone is therefore offered only for an offset, for its exact city, or for a slip in its name.

use jiff::tz::TimeZoneDatabase;

/// No zone has a longer name, and comparing one with every zone takes time in proportion to its length.
const NAME_BYTES_MAX: usize = 40;
/// Shorter words are often one letter from another place, as `China` is from `Chita`.
const MISSPELLED_LETTERS_MIN: usize = 6;
/// The areas whose zones are named after well-known places.
const AREAS: [&str; 8] =
    ["africa", "america", "asia", "atlantic", "australia", "europe", "indian", "pacific"];
/// The locations in those areas that, without their area, could as well be somewhere else.
const AMBIGUOUS: [&str; 7] = ["act", "cordoba", "north", "samoa", "south", "victoria", "west"];

pub(super) fn help(name: &str) -> String {
    match (whole_hours_ahead(name), intended_zone(name)) {
        (Some(0), _) => "did you mean `UTC`?".to_owned(),
        // The database follows POSIX, whose offsets are positive west of Greenwich.
        (Some(hours @ -12..=14), _) => format!(
            "for UTC{hours:+} all year, use `Etc/GMT{:+}`, whose sign is reversed; for daylight saving time, use \
             the zone of a city",
            -hours
        ),
        (_, Some(zone)) => format!("did you mean `{zone}`?"),
        (_, None) => {
            "use an IANA name such as `Europe/Berlin` or `UTC`; abbreviations such as `CST` are ambiguous"
                .to_owned()
        }
    }
}

/// Parses an offset such as `GMT+2`, `UTC-05:00` or `+0100`. Returns `None` if it has minutes.
fn whole_hours_ahead(name: &str) -> Option<i32> {
    let (base, digits) = name.split_once(['+', '-'])?;
    if !["", "GMT", "UTC"].iter().any(|known| base.trim().eq_ignore_ascii_case(known)) {
        return None;
    }

    let digits = digits.trim();
    let hours = match digits.len() {
        1 | 2 => digits,
        _ => digits.strip_suffix(":00").or_else(|| digits.strip_suffix("00"))?,
    };
    let hours = i32::from(hours.parse::<u8>().ok()?);
    Some(if name.contains('-') { -hours } else { hours })
}

/// Returns the zone that `name` is a spelling of, if there is only one.
fn intended_zone(name: &str) -> Option<String> {
    // Another digit is another offset.
    if name.len() > NAME_BYTES_MAX || name.contains(|c: char| c.is_ascii_digit()) {
        return None;
    }

    let typed = words(name);
    let zones = TimeZoneDatabase::bundled();
    let mut candidates = zones.available().filter(|zone| is_spelling(&typed, &words(zone.as_str())));
    let first = candidates.next()?.to_string();

    // A city can be listed in two areas, as Istanbul is.
    let city = words(&first).pop();
    candidates.all(|other| words(other.as_str()).pop() == city).then_some(first)
}

/// Splits a name at its slashes, and removes case, spaces and punctuation.
fn words(name: &str) -> Vec<String> {
    name.split('/').map(|word| word.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "")).collect()
}

fn is_spelling(typed: &[String], zone: &[String]) -> bool {
    if let ([typed], [area, city]) = (typed, zone) {
        return typed == city && AREAS.contains(&area.as_str()) && !AMBIGUOUS.contains(&city.as_str());
    }

    typed.len() > 1
        && typed.len() == zone.len()
        && typed.iter().zip(zone).all(|(typed, word)| typed == word || is_slip(typed, word))
}

/// Returns whether `typed` is a long word with one mistake after its first letter.
fn is_slip(typed: &str, word: &str) -> bool {
    word.len() >= MISSPELLED_LETTERS_MIN
        && typed.chars().next() == word.chars().next()
        && strsim::osa_distance(typed, word) == 1
}
