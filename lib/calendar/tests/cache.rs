//! The leader's cache of schedules, which all tenants share.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use berth_calendar::ScheduleCache;
use berth_types::encoding::canonical::{Canonical, Digested};
use berth_types::job_spec::{Calendar, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::business::{BusinessCalendar, BusinessDays};
use berth_types::time::{Millis, Timestamp};

const HOUR_MS: u64 = 3_600_000;
/// Unix times that were computed so that a schedule with these exceptions has the checksum of `0 6 * * *`.
const COLLIDING_EXCEPTIONS: &str = "
    4102767517 4103433659 4103970785 4104296999 4105258246 4105485057 4106024472 4106862337 4107591790
    4108092988 4108572103 4109080887 4109561700 4110361695 4111186212 4111328330 4111959237 4112550593
    4113244454 4113843523 4114406108 4114857179 4115655295 4116372683 4116972893 4117429263 4117968646
    4118643195 4119314587 4119865479 4120268193 4120885706 4121824309 4122008618 4122868657 4123288785
    4124258859 4124375516 4125078403 4125728521 4126558732 4126916721 4127348083 4128187085 4128735002
    4129412436 4129595270 4130372267 4131329996 4131686375 4132276404 4132776975 4133529252 4134165331
    4134429965 4135231099 4135597596 4136533691 4137179203 4137266631 4137835615 4138741095 4139421378
    4139609591";

fn owner(tenant: &str) -> ScheduleOwner<'_> {
    ScheduleOwner { tenant, job: "j", calendar: None }
}

fn cron(text: &str) -> Recurrence {
    Recurrence::new(Pattern::Cron(text.to_owned()))
}

#[test]
fn schedule_with_the_same_checksum_does_not_replace_another() {
    let at = |seconds: &str| Pattern::At(Timestamp(seconds.parse::<u64>().unwrap() * 1000));
    let except = COLLIDING_EXCEPTIONS.split_whitespace().map(at).collect();
    let hostile = Recurrence { except, ..Recurrence::new(Pattern::Every(Millis(2000))) };
    let daily = cron("0 6 * * *");
    assert_eq!(hostile.digest(), daily.digest());

    let mut cache = ScheduleCache::default();
    assert_eq!(cache.next_after(&hostile, owner("evil"), Timestamp(0)), Some(Timestamp(2000)));
    assert_eq!(cache.next_after(&daily, owner("good"), Timestamp(0)), Some(Timestamp(6 * HOUR_MS)));
}

#[test]
fn schedule_follows_the_current_calendar_of_its_own_tenant() {
    let days = BusinessDays { calendar: Some("office".to_owned()), ..BusinessDays::default() };
    let when = Recurrence { business_days: Some(Arc::new(days)), ..cron("0 6 * * *") };
    let mut cache = ScheduleCache::default();

    // Each calendar has one business day per week. `day` is its distance from the Unix epoch, a Thursday, and
    // the schedule fires at 06:00 on it. The last row changes the calendar of tenant `a`.
    for (tenant, weekday, day) in [("a", "thu", 0), ("b", "fri", 1), ("a", "thu", 0), ("a", "sat", 2)] {
        let calendar = Digested::from(BusinessCalendar::parse(&[weekday.to_owned()], &[]).unwrap());
        let owner = ScheduleOwner { calendar: Some(&calendar), ..owner(tenant) };
        assert_eq!(cache.next_after(&when, owner, Timestamp(0)), Some(Timestamp((24 * day + 6) * HOUR_MS)));
    }
}
