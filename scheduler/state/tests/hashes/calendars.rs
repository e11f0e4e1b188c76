//! Hash examples for business calendars.

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, UpdateMask};
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{Pattern, Recurrence};
use berth_types::model::WorkItem;
use berth_types::time::business::{BusinessCalendar, BusinessDays, Roll};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let calendar =
        BusinessCalendar::parse(&["sun".into()], &["2027-01-01".into()]).expect("the example is valid");
    hashes.add(
        "set-calendar",
        &Command::SetCalendar { tenant: "t".into(), name: "c".into(), calendar, mask: UpdateMask::all() },
    );
    hashes.add("delete-calendar", &Command::DeleteCalendar { tenant: "t".into(), name: "c".into() });
    hashes.add("unknown-calendar", &Rejection::UnknownCalendar { tenant: "t".into(), name: "c".into() });
    hashes.add(
        "reschedule",
        &WorkItem::Reschedule {
            tenant: TenantHandle(1),
            calendar: "c".to_owned().into(),
            from: JobHandle(2),
        },
    );
    let when = |roll| Recurrence {
        business_days: Some(BusinessDays { calendar: Some("c".into()), of_month: vec![-1], roll }.into()),
        ..Recurrence::new(Pattern::Cron("@daily".into()))
    };
    hashes.add_all("business-days", &Roll::ALL.map(when));
}
