//! The spec parser, and its agreement with the server.
//!
//! A spec arrives either as YAML through the parser, or as protobuf directly from a client. Both paths must
//! enforce the same rules, so each test mutates valid specs in one form, and checks the accepted ones in the
//! other.

use std::sync::LazyLock;

use berth_calendar::{CompiledSchedule, time_zone};
use berth_fuzz::{Acceptance, Fuzzer, SPECS, cases, message, on_small_stack};
use berth_proto::convert::job_spec::{from_client, to_proto};
use berth_proto::v1;
use berth_spec::{parse, to_yaml};
use berth_types::job_spec::{JobSpec, ProgramSpec, ScheduleOwner, TaskSpec};
use prost_reflect::{DescriptorPool, DynamicMessage};

pub(crate) static CORPUS: LazyLock<[JobSpec; SPECS.len()]> = LazyLock::new(|| {
    SPECS.map(|text| {
        parse(text.as_bytes(), "corpus").unwrap_or_else(|report| panic!("{}", report.render(false))).job
    })
});

static MESSAGES: LazyLock<[DynamicMessage; SPECS.len()]> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(berth_proto::DESCRIPTORS).unwrap();
    CORPUS.each_ref().map(|spec| {
        let mut message = DynamicMessage::new(pool.get_message_by_name("berth.v1.JobSpec").unwrap());
        message.transcode_from(&to_proto(spec)).unwrap();
        message
    })
});

/// Changes one field of a valid spec, as a gRPC client could. Returns the spec if a server accepts it.
pub(crate) fn accepted_mutant(fuzzer: &mut Fuzzer) -> Option<JobSpec> {
    let mut message = fuzzer.pick(MESSAGES.iter())?.clone();
    message::mutate(fuzzer, &mut message);
    let spec = from_client(message.transcode_to::<v1::JobSpec>().unwrap()).ok()?;
    // The server's admission checks cover what needs the time zone database.
    let owner = ScheduleOwner { tenant: &spec.tenant, job: &spec.name, calendar: None };
    let is_valid = spec.schedule.iter().all(|schedule| CompiledSchedule::new(&schedule.when, owner).is_ok())
        && spec
            .service
            .iter()
            .flat_map(|service| service.crons())
            .all(|(_, cron)| CompiledSchedule::new(&cron.recurrence(), owner).is_ok())
        && spec.data.iter().all(|data| data.timezone.is_empty() || time_zone(&data.timezone).is_ok());
    is_valid.then_some(spec)
}

#[test]
fn server_accepts_what_the_parser_accepts() {
    on_small_stack(|| {
        for mut fuzzer in cases(600) {
            let mut text = fuzzer.pick(SPECS).unwrap().to_owned();
            fuzzer.mutate_text(&mut text);
            let mut bytes = text.into_bytes();
            if fuzzer.one_in(4) {
                fuzzer.mutate_bytes(&mut bytes);
            }
            match parse(&bytes, "job.yaml") {
                Ok(parsed) => assert_eq!(from_client(to_proto(&parsed.job)), Ok(parsed.job)),
                Err(report) => assert!(!report.render(false).is_empty()),
            }
        }
    });
}

/// Returns whether a task only plans or verifies a transfer, which a spec file cannot express.
fn is_inspection(task: &TaskSpec) -> bool {
    matches!(&task.program, ProgramSpec::Transfer(transfer) if transfer.only.is_some())
}

/// Fails if the parser has a rule that is missing from `berth_types::job_spec::rules`.
#[test]
fn parser_accepts_what_the_server_accepts() {
    on_small_stack(|| {
        let mut acceptance = Acceptance::default();
        for mut fuzzer in cases(2_500) {
            let mutant = accepted_mutant(&mut fuzzer).filter(|spec| !CORPUS.contains(spec));
            acceptance.record(mutant.is_some());
            let Some(spec) = mutant else { continue };
            if spec.tasks.iter().any(is_inspection) {
                continue;
            }
            if let Err(report) = parse(to_yaml(&spec).as_bytes(), "job.yaml") {
                panic!("{}", report.render(false));
            }
        }
        acceptance.check();
    });
}
