//! Business calendars, which schedules refer to in `business_days`.

use berth_api::v1::calendars_client::CalendarsClient;
use berth_api::v1::{
    CalendarView, DeleteCalendarRequest, GetCalendarRequest, ListCalendarsRequest, SetCalendarRequest,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call, update_mask};
use crate::error::Error;

impl Client {
    /// Creates or updates a calendar, and reschedules the jobs that use it. The default is Monday to Friday.
    /// `paths` is an [update mask](Client#updates).
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the name, a weekday or a date is invalid.
    pub async fn set_calendar(&self, calendar: CalendarView, paths: &[String]) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let CalendarView { tenant, name, weekdays, holidays } = calendar;
        let request = SetCalendarRequest {
            tenant,
            name,
            weekdays,
            holidays,
            update_mask: update_mask(paths),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(CalendarsClient::set, request)).await.map(drop)
    }

    /// Returns a calendar.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the calendar does not exist.
    pub async fn calendar(&self, tenant: &str, name: &str) -> Result<CalendarView, Error> {
        let request = GetCalendarRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            stale_ok: self.stale_ok(),
        };
        let reply = self.read(call!(CalendarsClient::get, request)).await?;
        reply.calendar.ok_or(Error::Malformed { what: "the calendar" })
    }

    /// Lists a tenant's calendars, or all visible calendars, ordered by tenant and name.
    pub fn calendars(&self, tenant: Option<&str>) -> Pages<CalendarView> {
        Pages::new(self, tenant.unwrap_or_default().to_owned(), |client, tenant, page_token| async move {
            let request =
                ListCalendarsRequest { tenant, page_size: 0, page_token, stale_ok: client.stale_ok() };
            let reply = client.read(call!(CalendarsClient::list, request)).await?;
            Ok((reply.calendars, reply.next_page_token))
        })
    }

    /// Deletes a calendar.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the calendar does not exist, or [`Error::Conflict`] if a job uses it.
    pub async fn delete_calendar(&self, tenant: &str, name: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeleteCalendarRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(CalendarsClient::delete, request)).await.map(drop)
    }
}
