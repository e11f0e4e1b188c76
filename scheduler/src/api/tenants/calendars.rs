//! The `Calendars` service: a tenant's business calendars.

use berth_proto::convert::calendar;
use berth_proto::v1;
use berth_proto::v1::calendars_server::Calendars;
use berth_types::command::Command;
use berth_types::command::reply::Rejection;
use berth_types::time::business::BusinessCalendar;
use tonic::{Request, Response, Status};

use crate::api::lineage::rejection_status;
use crate::api::{Api, find_tenant, malformed, pagination, parse_idempotency_key};
use crate::auth::Resource;

#[tonic::async_trait]
impl Calendars for Api {
    async fn set(
        &self,
        request: Request<v1::SetCalendarRequest>,
    ) -> Result<Response<v1::SetCalendarReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let (calendar, mask) = calendar::from_proto(&request).map_err(malformed)?;

        let command = Command::SetCalendar { tenant: request.tenant, name: request.name, calendar, mask };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::SetCalendarReply { index }))
    }

    async fn get(
        &self,
        request: Request<v1::GetCalendarRequest>,
    ) -> Result<Response<v1::GetCalendarReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::GetCalendarRequest { tenant, name, stale_ok } = request;
        let view = admitted.read(stale_ok).await?;

        let owner = find_tenant(&view.state, &tenant)?;
        let Some(calendar) = view.state.calendar(owner, &name) else {
            return Err(rejection_status(Rejection::UnknownCalendar { tenant, name }));
        };

        let calendar = Some(render(&tenant, &name, calendar));
        Ok(Response::new(v1::GetCalendarReply { calendar, as_of_index: view.applied.index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListCalendarsRequest>,
    ) -> Result<Response<v1::ListCalendarsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;

        // The page token names the calendar at which this page starts.
        let (first_tenant, first_name) = pagination::parse_tenant_and_name(&request.page_token)?;
        let tenants = view.state.index().tenants().iter();
        let tenants =
            tenants.filter(|(name, _)| admitted.scope().includes(name) && name.as_str() >= first_tenant);
        let calendars = tenants.flat_map(|(tenant, handle)| {
            let first = if tenant == first_tenant { first_name } else { "" };
            let rest = view.state.tables().calendars().range((*handle, first.to_owned())..);
            rest.map_while(move |((owner, name), calendar)| {
                (owner == handle).then_some((tenant, name, calendar))
            })
        });

        let (calendars, next_page_token) = pagination::paginate(
            calendars,
            pagination::size(request.page_size),
            |(tenant, name, calendar)| render(tenant, name, calendar),
            |(tenant, name, _)| format!("{tenant}/{name}"),
        );
        Ok(Response::new(v1::ListCalendarsReply {
            calendars,
            next_page_token,
            as_of_index: view.applied.index,
        }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteCalendarRequest>,
    ) -> Result<Response<v1::DeleteCalendarReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let command = Command::DeleteCalendar { tenant: request.tenant, name: request.name };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::DeleteCalendarReply { index }))
    }
}

fn render(tenant: &str, name: &str, calendar: &BusinessCalendar) -> v1::CalendarView {
    let weekdays = calendar.weekdays().filter_map(|day| day.parse::<v1::Weekday>().ok());
    v1::CalendarView {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        weekdays: weekdays.map(i32::from).collect(),
        holidays: calendar.holidays().collect(),
    }
}
