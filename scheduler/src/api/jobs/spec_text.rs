//! Parses spec text for clients in other languages, so that there is only one parser (`docs/design/jobs.md#parsing-for-sdks`).

use std::sync::{Mutex, PoisonError};

use berth_proto::convert::job_spec;
use berth_proto::v1::{self};
use berth_spec::{Diagnostic, Severity};
use tonic::Status;

use crate::api::invalid;

/// Maximum length of the spec's file name, which the report repeats in each diagnostic.
const NAME_BYTES_MAX: usize = 4_096;

/// Texts above this size are parsed one at a time.
const LARGE_BYTES: usize = 64 << 10;

pub(in crate::api) fn parse(
    parsing: &Mutex<()>,
    request: v1::ParseRequest,
) -> Result<v1::ParseReply, Status> {
    if request.name.len() > NAME_BYTES_MAX {
        return Err(invalid("name", "must be at most 4,096 bytes"));
    }
    if request.spec_dir.len() > NAME_BYTES_MAX {
        return Err(invalid("spec_dir", "must be at most 4,096 bytes"));
    }

    // A waiting request occupies one of its tenant's few threads, so no tenant can make this queue long.
    let _turn =
        (request.text.len() > LARGE_BYTES).then(|| parsing.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(reply(request))
}

fn reply(request: v1::ParseRequest) -> v1::ParseReply {
    let name = if request.name.is_empty() { "<spec>" } else { request.name.as_str() };
    let parsed = match request.spec_dir.as_str() {
        "" => berth_spec::parse(request.text.as_bytes(), name),
        dir => berth_spec::parse_in(request.text.as_bytes(), name, dir.as_ref()),
    };

    let (spec, report) = match parsed {
        Ok(mut parsed) => {
            if !parsed.has_field("tenant") {
                parsed.job.tenant = request.tenant;
            }
            (Some(job_spec::to_proto(&parsed.job)), parsed.report([]))
        }
        Err(report) => (None, report),
    };
    v1::ParseReply {
        spec,
        report: if report.diagnostics.is_empty() { String::new() } else { report.render(false) },
        violations: report.diagnostics.into_iter().map(violation).collect(),
    }
}

fn violation(found: Diagnostic) -> v1::FieldViolation {
    let severity = match found.severity {
        Severity::Error => v1::Severity::Error,
        Severity::Warning => v1::Severity::Warning,
    };
    v1::FieldViolation {
        path: found.path,
        code: found.code.to_string(),
        message: found.message,
        help: found.help.unwrap_or_else(|| found.why.join("; ")),
        severity: severity.into(),
    }
}

#[cfg(test)]
mod tests {
    use berth_proto::convert::status::from_invalid;
    use berth_types::job_spec::template::Template;
    use berth_types::job_spec::{Count, TaskSpec, Trigger};
    use berth_types::time::Millis;

    use super::*;

    const JOB: &str = "kind: Job\ntasks: [{ name: j, exec: { command: [date] } }]";

    /// Checks that a message means the same as this YAML, if it has only names, a program and what `set` adds.
    /// `set` also gets the complete message.
    fn assert_same(yaml: &str, set: impl FnOnce(&mut v1::JobSpec, v1::JobSpec)) {
        let text = format!("apiVersion: berth/v1\nname: j\n{yaml}\n");
        let expected = berth_spec::parse(text.as_bytes(), "job.yaml").unwrap().job;
        let complete = job_spec::to_proto(&expected);

        let v1::TaskSpec { name, program, .. } = complete.tasks[0].clone();
        let tasks = vec![v1::TaskSpec { name, program, ..Default::default() }];
        let mut minimal =
            v1::JobSpec { tenant: "default".into(), name: "j".into(), tasks, ..Default::default() };
        set(&mut minimal, complete);

        assert_eq!(job_spec::from_client(minimal).unwrap(), expected, "{yaml}");
    }

    /// Checks that the parser's errors for some fields of a task are those of the API for the same `change`.
    fn assert_same_errors(fields: &str, codes: &[&str], change: impl FnOnce(&mut TaskSpec)) {
        let text = |fields: &str| {
            format!(
                "apiVersion: berth/v1\nkind: Job\nname: j\nparams: {{ day: {{}} }}\n\
                 tasks: [{{ name: fetch, exec: {{ command: [x] }} }}, {{ name: t, exec: {{ command: [x] }}{fields} }}]"
            )
        };
        let of_text =
            reply(v1::ParseRequest { text: text(&format!(", {fields}")), ..Default::default() }).violations;

        let mut spec = berth_spec::parse(text("").as_bytes(), "job.yaml").unwrap().job;
        change(&mut spec.tasks[1]);
        let error = job_spec::from_client(job_spec::to_proto(&spec)).unwrap_err();
        let of_message = from_invalid(&error.in_field("spec")).violations;

        assert_eq!(
            (of_text.len(), of_message.len()),
            (codes.len(), codes.len()),
            "{of_text:?} {of_message:?}"
        );
        for ((parsed, sent), code) in of_text.iter().zip(&of_message).zip(codes) {
            // The parser puts the task and the field before the message, and its path can lead into a string.
            assert_eq!(parsed.message.split_once(": ").unwrap().1, sent.message);
            assert!(parsed.path.starts_with(sent.path.strip_prefix("spec.").unwrap()), "{parsed:?} {sent:?}");
            assert_eq!((parsed.code.as_str(), sent.code.as_str()), (*code, *code));
            assert_eq!(parsed.help, sent.help);
        }
    }

    #[test]
    fn text_and_message_get_the_same_errors() {
        let env = |text: &str| vec![("A".to_owned(), Template::parse(text).unwrap())];
        for variable in
            ["${params.dya}", "${task.value}", "${tasks.fetch.outputs.k}", "${tasks.fetc.outputs.k}"]
        {
            assert_same_errors(&format!("env: {{ A: '{variable}' }}"), &["E726"], |task| {
                task.env = env(variable)
            });
        }

        assert_same_errors("trigger_rule: all_done", &["E712"], |task| task.trigger = Trigger::AllDone);
        assert_same_errors("max_parallel: 2", &["E712"], |task| task.placement.max_parallel = Some(2));
        assert_same_errors("count: 100000, gang: true", &["E712"], |task| {
            task.count = Count::Fixed(100_000);
            task.placement.gang = true;
        });
        assert_same_errors(
            "retry: { max_attempts: 2, backoff: { initial: 2s, max: 1s } }",
            &["E712"],
            |task| {
                task.retry.max_attempts = 2;
                task.retry.initial = Millis(2_000);
                task.retry.max = Millis(1_000);
            },
        );
        assert_same_errors(
            "resources: { memory: 256Mi, memory_max: 8Mi }, gang_timeout: 1s",
            &["E728", "E712"],
            |task| {
                task.memory_max = Some(8 << 20);
                task.placement.gang_timeout = Some(Millis(1_000));
            },
        );
    }

    #[test]
    fn report_names_a_text_that_has_no_name() {
        let text = format!("apiVersion: berth/v1\nname: j\ntypo: 1\n{JOB}\n");
        let report = reply(v1::ParseRequest { text, ..Default::default() }).report;
        assert!(report.contains("<spec>:3:"), "{report}");
    }

    #[test]
    fn unset_fields_of_a_task_have_the_defaults_of_yaml() {
        let with = |field: &str| JOB.replace("name: j", &format!("name: j, {field}"));

        assert_same(JOB, |_, _| {});
        assert_same(&with("retry: { max_attempts: 3 }"), |spec, _| {
            spec.tasks[0].retry = Some(v1::Retry { max_attempts: Some(3), ..Default::default() });
        });
        assert_same(&with("resources: { memory_max: 32Mi }"), |spec, _| {
            spec.tasks[0].memory_max_bytes = Some(32 << 20);
        });
    }

    #[test]
    fn unset_fields_of_a_schedule_have_the_defaults_of_yaml() {
        for depends_on_past in [false, true] {
            let yaml = format!("{JOB}\nschedule: {{ every: 1h }}\ndepends_on_past: {depends_on_past}");
            assert_same(&yaml, |spec, complete| {
                let patterns = complete.schedule.unwrap().when.unwrap().patterns;
                let when = Some(v1::When { patterns, ..Default::default() });
                spec.schedule = Some(v1::Schedule { when, ..Default::default() });
                spec.depends_on_past = depends_on_past;
            });
        }
    }

    #[test]
    fn unset_fields_of_a_service_have_the_defaults_of_yaml() {
        assert_same("kind: Service\nexec: { command: [date] }", |spec, _| {
            spec.service = Some(v1::ServiceSpec::default());
            spec.tasks[0].service = Some(v1::ServiceTask::default());
        });
    }
}
