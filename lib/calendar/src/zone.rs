use berth_types::code::Code;
use berth_types::time::Timestamp;
use berth_types::time::window::Offset;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use crate::Mistake;
use crate::mistake::quote;

/// Finds a time zone by its name. The data of the machine is used first, because it is newer than that of this
/// program.
///
/// # Errors
/// A mistake that suggests a name.
pub fn find(name: &str) -> Result<TimeZone, Mistake> {
    let found = tz::db().get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| {
        let help = match similar(name) {
            Some(similar) => format!("did you mean `{similar}`?"),
            None => "write a name of the IANA database, such as `Europe/Berlin` or `UTC`; an abbreviation such as `CST` can mean several zones".to_owned(),
        };
        Mistake::new(Code::TimeZone, format!("{} is not a time zone", quote(name)), help)
    })
}

/// The day of an instant in the time zone of this name: `2026-01-31`. It is the day in UTC if the name is empty or not
/// known here.
pub fn day_in(name: &str, instant: Timestamp) -> String {
    let zone = find(name).unwrap_or(TimeZone::UTC);
    let instant = i64::try_from(instant.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    instant.unwrap_or(jiff::Timestamp::MAX).to_zoned(zone).date().to_string()
}

/// All offsets of a time zone from 1970 until 2100. The last one holds from then on.
///
/// # Errors
/// As [`find`].
pub fn offsets(name: &str) -> Result<Vec<Offset>, Mistake> {
    const UNTIL_MS: u64 = 4_102_444_800_000;
    let (zone, first) = (find(name)?, jiff::Timestamp::UNIX_EPOCH);
    let later = zone.following(first).map(|change| {
        (Timestamp(change.timestamp().as_millisecond().unsigned_abs()), change.offset().seconds())
    });
    let all = std::iter::once((Timestamp(0), zone.to_offset(first).seconds())).chain(later);
    Ok(all.take_while(|(from, _)| from.0 < UNTIL_MS).collect())
}

/// The zone of a city that is given without its continent, or with a small mistake.
fn similar(name: &str) -> Option<String> {
    let city = |name: &str| name.rsplit('/').next().unwrap_or(name).to_lowercase().replace(' ', "_");
    let wanted = city(name);
    let distance = |zone: &str| strsim::osa_distance(&city(zone), &wanted);
    let zones = TimeZoneDatabase::bundled();
    let nearest = zones.available().min_by_key(|zone| distance(zone.as_str()))?;
    (wanted.len() > 3 && distance(nearest.as_str()) <= wanted.len() / 4).then(|| nearest.to_string())
}
