//! Reads specs from files and standard input.

use std::io::{self, Read};
use std::path::Path;

use berth_client::{Folder, Violation, too_large, with_spec_dir};
use berth_spec::limits::TEXT_BYTES_MAX;
use berth_spec::{Code, Diagnostic, Parsed, Report, Severity};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts::usual_tenant;

/// The file name that means standard input.
pub(crate) const STDIN: &str = "-";
/// One byte more than the greatest length of a spec.
const READ_MAX: u64 = TEXT_BYTES_MAX as u64 + 1;

/// Whether an argument names a file and not a job.
pub(crate) fn is_file(argument: &str) -> bool {
    argument == STDIN
        || argument.ends_with(".yaml")
        || argument.ends_with(".yml")
        || argument.ends_with(".json")
        || argument.starts_with(['.', '/'])
        || Path::new(argument).is_file()
}

/// Where a spec comes from, and for whom it is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    /// `-` means standard input.
    pub(crate) file: &'a str,
    /// The folder that comes along. The spec names its files.
    pub(crate) upload: Option<&'a Path>,
    /// The tenant, if the command line or the environment names one.
    pub(crate) tenant: Option<&'a str>,
}

/// Reads a spec. The result includes warnings.
pub(crate) fn read(wanted: Wanted<'_>) -> Result<Parsed, Failure> {
    let Wanted { file, upload, tenant } = wanted;
    let cannot = |error: io::Error| cannot_read(file, &error);
    let mut text = Vec::new();
    let (name, dir) = if file == STDIN {
        io::stdin().take(READ_MAX).read_to_end(&mut text).map_err(cannot)?;
        ("<stdin>", std::env::current_dir().map_err(cannot)?)
    } else {
        let opened = std::fs::File::open(file).map_err(cannot)?;
        let length = opened.metadata().map_err(cannot)?.len();
        if length >= READ_MAX {
            return Err(Failure::spec(berth_spec::too_long(file, Some(length))));
        }
        // The file may grow meanwhile, or be a pipe without a length.
        opened.take(READ_MAX).read_to_end(&mut text).map_err(cannot)?;
        let path = Path::new(file).canonicalize().map_err(cannot)?;
        (file, path.parent().map(Path::to_owned).unwrap_or_default())
    };
    if text.len() > TEXT_BYTES_MAX {
        return Err(Failure::spec(berth_spec::too_long(name, None)));
    }
    let dir = match upload {
        Some(folder) => {
            let folder =
                folder.canonicalize().map_err(|error| cannot_read(&folder.display().to_string(), &error))?;
            Path::new(Folder::SEEN_AT).join(dir.strip_prefix(&folder).unwrap_or(Path::new("")))
        }
        None => dir,
    };
    let text = with_spec_dir(text, &dir)?;
    let mut parsed = parse(&text, name)?;
    match tenant {
        Some(tenant) if !parsed.says("tenant") => tenant.clone_into(&mut parsed.job.tenant),
        Some(tenant) if tenant != parsed.job.tenant => {
            let message = format!("{name} is for tenant {}, and you say {tenant}", parsed.job.tenant);
            return Err(
                Failure::usage(message).help("leave out --tenant and BERTH_TENANT, or `tenant` in the spec")
            );
        }
        None if !parsed.says("tenant") => usual_tenant().clone_into(&mut parsed.job.tenant),
        Some(_) | None => {}
    }
    Ok(parsed)
}

/// The failure of a command that needs a file.
pub(crate) fn cannot_read(file: &str, error: &io::Error) -> Failure {
    let exit = if error.kind() == io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Other };
    Failure::new(exit, None, format!("cannot read `{file}`: {error}"))
}

/// Checks a spec as far as that is possible without a cluster.
fn parse(text: &[u8], name: &str) -> Result<Parsed, Failure> {
    let parsed = berth_spec::parse(text, name).map_err(Failure::spec)?;
    match too_large(&parsed.job) {
        Some(violation) => Err(Failure::spec(report(parsed, &[violation]))),
        None => Ok(parsed),
    }
}

/// The cluster's errors and warnings, together with the warnings from reading the text.
pub(crate) fn report(parsed: Parsed, violations: &[Violation]) -> Report {
    let locate = |violation: &Violation| {
        let code = violation.code.parse().unwrap_or(Code::IllegalValue);
        let found = parsed.diagnostic_at(code, &path_in_text(&parsed, &violation.path), &violation.message);
        let severity = if violation.warning { Severity::Warning } else { Severity::Error };
        Diagnostic { severity, ..found.maybe_help(violation.help.clone()) }
    };
    let added: Vec<Diagnostic> = violations.iter().map(locate).collect();
    parsed.report(added)
}

/// Translates a path from the cluster into one of the text. Servers count tasks in the order of their
/// dependencies, people in the order of the text.
fn path_in_text(parsed: &Parsed, path: &str) -> String {
    let task = path.strip_prefix("tasks[").and_then(|rest| rest.split_once(']'));
    let found = task.and_then(|(place, field)| {
        let name = &parsed.job.tasks.get(place.parse::<usize>().ok()?)?.name;
        parsed.task_path(name, field.trim_start_matches('.'))
    });
    found.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
apiVersion: berth/v1
kind: Job
name: two
tenant: acme
tasks:
  - name: late
    after: [early]
    exec: { command: [\"true\"] }
    resources: { cpu: 100m, memory: 1Gi }
  - name: early
    exec: { command: [\"true\"] }
    resources: { cpu: 100m, memory: 32Mi }
";

    #[test]
    fn what_the_cluster_finds_stands_at_its_line_whatever_the_order_of_the_tasks() {
        let parsed = berth_spec::parse(TEXT.as_bytes(), "two.yaml").unwrap();
        let violation = Violation {
            path: "tasks[1].resources.memory".into(),
            code: "E402".into(),
            message: "no node has 1Gi".into(),
            help: None,
            warning: false,
        };
        let found = report(parsed, &[violation]).diagnostics;
        assert_eq!((found[0].span.line, found[0].code.as_str()), (9, "E402"));
    }

    #[test]
    fn a_file_that_is_too_long_is_refused_with_its_true_size() {
        let file = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
        file.as_file().set_len(40 << 20).unwrap();
        let text = read(Wanted { file: file.path().to_str().unwrap(), upload: None, tenant: None })
            .unwrap_err()
            .render(false);
        assert!(text.contains("E105") && text.contains("41,943,040 bytes"), "{text}");
    }

    #[test]
    fn a_spec_that_no_cluster_stores_is_refused_without_asking_one() {
        let long = |bytes: usize| {
            let arguments = format!("\"{}\", ", "x".repeat(60_000)).repeat(bytes / 60_000);
            TEXT.replacen("[\"true\"]", &format!("[{arguments}\"true\"]"), 1)
        };
        assert!(parse(long(720_000).as_bytes(), "fits.yaml").is_ok());
        let failure = parse(long(840_000).as_bytes(), "long.yaml").unwrap_err();
        assert_eq!(failure.exit(), Exit::InvalidSpec);
        let text = failure.render(false);
        assert!(text.starts_with("error[E105]: the spec has 840"), "{}", &text[..200]);
        assert!(text.contains("786432 are the most"), "{}", &text[..200]);
    }

    #[test]
    fn an_argument_is_a_file_by_its_look_and_else_a_job() {
        for file in ["-", "a.yaml", "./a", "/a", "x/y.yml", "a.json"] {
            assert!(is_file(file), "{file}");
        }
        for job in ["nightly", "acme/nightly"] {
            assert!(!is_file(job), "{job}");
        }
    }
}
