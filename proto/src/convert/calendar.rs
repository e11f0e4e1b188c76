//! Conversions of business calendars.

use berth_types::command::UpdateMask;
use berth_types::time::business::BusinessCalendar;

use super::field::convert_each;
use super::mask::Fields;
use super::{Error, ErrorKind};
use crate::v1;

/// Converts an update of a calendar. The state machine checks the merged calendar.
///
/// # Errors
/// If a weekday, a holiday or a path of the mask is invalid.
pub fn from_proto(request: &v1::SetCalendarRequest) -> Result<(BusinessCalendar, UpdateMask), Error> {
    let mask = Fields::default()
        .value("weekdays", !request.weekdays.is_empty())
        .value("holidays", !request.holidays.is_empty())
        .resolve(request.update_mask.as_ref())?;

    // Without duplicates, a long list of numbers cannot become a long list of strings.
    let mut weekdays = convert_each(request.weekdays.clone(), "weekdays", weekday_from_proto)?;
    weekdays.sort_unstable();
    weekdays.dedup();
    let weekdays: Vec<String> = weekdays.iter().map(ToString::to_string).collect();

    let calendar = BusinessCalendar::parse(&weekdays, &request.holidays)
        .map_err(|error| Error::at("holidays", ErrorKind::Custom(error.to_string())))?;
    Ok((calendar, mask))
}

fn weekday_from_proto(number: i32) -> Result<v1::Weekday, Error> {
    match v1::Weekday::try_from(number) {
        Ok(v1::Weekday::Unspecified) => Err(Error::new(ErrorKind::Unspecified)),
        Ok(weekday) => Ok(weekday),
        Err(_) => Err(Error::new(ErrorKind::UnknownValue(number))),
    }
}
