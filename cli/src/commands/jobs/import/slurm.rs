//! Converts a Slurm batch script. The script is embedded in the spec unchanged.

mod options;
mod values;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::options::Options;
use super::draft::{Draft, NO_FIELD, NODES, NOTIFY, POOL, UNSET, Unsupported, literal, variables};
use super::fields::Reasons;
use super::job_name::sanitize;
use super::shell::Script;

const ONE_NODE: &str = "a task runs on one node; `count` with `gang: true` schedules several together, but does not \
     launch MPI";
const SUBMIT_DIR: &str = "tasks start in their own working directory; send files with --upload, and store results in \
     `volumes`";
const REASONS: &Reasons = &Reasons {
    blocking: &[
        (&["partition"], POOL),
        (&["constraint", "nodelist", "exclude"], NODES),
        (&["mail-user", "mail-type"], NOTIFY),
        (&["nodes", "ntasks", "ntasks-per-node"], ONE_NODE),
        (
            &["output", "error"],
            "the file is not written; use `berth logs`, or redirect the output in the script",
        ),
        (&["qos"], "limits and preemption depend on the tenant; pass --tenant"),
        (&["dependency"], "jobs depend on each other by name; set `after`"),
        (&["begin"], "set `schedule: { at: TIMESTAMP }`"),
        (&["chdir"], "tasks start in an empty directory; use `cd` in the script"),
        (&["export"], "tasks inherit no environment variables; define them in `env`"),
        (&["gres"], "request the nodes' custom resources in `resources`"),
    ],
    notes: &[
        (&["account", "wckey"], "usage is accounted to the job's tenant; pass --tenant"),
        (&["comment"], "add it as a comment"),
        (&["requeue"], "a task whose node is lost is always rescheduled"),
    ],
};

/// Converts a batch script. `name` is used as the job name if the script has no `--job-name`.
pub(super) fn read(script: &str, name: &str) -> Result<Vec<Draft>, String> {
    if !script.starts_with("#!") {
        return Err("the script does not start with `#!`".to_owned());
    }
    if script.contains("\r\n") {
        return Err("the script has Windows (CRLF) line endings".to_owned());
    }
    let mut options = Options::read(script)?;
    let name = options.take("job-name").unwrap_or_else(|| name.to_owned());
    let mut unsupported = Vec::new();
    let fields = task(script, &name, &mut options, &mut unsupported).map(|task| json!({ "tasks": [task] }));
    // The variables that the script takes from the submitter's environment are reported one by one.
    options.take_if("export", |value| ["ALL", "NONE"].contains(&value).then_some(()));
    unsupported.extend(options.rest().map(|name| {
        let what = format!("--{name}");
        REASONS.explain(&name, &what).unwrap_or_else(|| Unsupported::new(what, NO_FIELD))
    }));
    unsupported.extend(commands(script));
    unsupported.extend(submission(script, fields.as_ref().unwrap_or(&Value::Null)));
    Ok(vec![Draft { source: name.clone(), name, fields, unsupported }])
}

/// Reports what the script takes from the `sbatch` command that submits it: variables, arguments, the
/// directory, and the directives for other schedulers that `sbatch` also reads.
fn submission(text: &str, fields: &Value) -> Vec<Unsupported> {
    let script = Script::scan(text);
    let mut found = script.unset_variables(|name| fields["tasks"][0]["env"].get(name).is_some());
    found.push(match script.relative_path() {
        Some(path) => Unsupported::new(format!("the path {path}"), SUBMIT_DIR),
        None => Unsupported::note("the submit directory", SUBMIT_DIR),
    });
    if script.reads_arguments {
        found.push(Unsupported::new("the script's arguments", "append them to `exec.command`"));
    }
    for prefix in ["#PBS", "#BSUB"] {
        if text.lines().any(|line| line.starts_with(prefix)) {
            found.push(Unsupported::new(
                prefix,
                "rewrite these directives as #SBATCH, and import the script again",
            ));
        }
    }
    if text.lines().any(|line| line.contains("((") && (line.contains("JOB_ID") || line.contains("JOBID"))) {
        found.push(Unsupported::new("arithmetic on the job ID", "run IDs are not numeric"));
    }
    found
}

fn task(
    script: &str,
    name: &str,
    options: &mut Options,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    let cores_per_task: u64 = options.parse("cpus-per-task", |text| text.parse().ok())?.unwrap_or(1);
    let cores = cores_per_task.saturating_mul(processes(options, unsupported));
    let total_memory = options.parse("mem-per-cpu", |text| values::mebibytes(text)?.checked_mul(cores))?;
    let memory = options.parse("mem", values::mebibytes)?.or(total_memory);
    match memory {
        Some(0) => unsupported.push(Unsupported::new("all of a node's memory", "set `resources.memory`")),
        None => unsupported.push(Unsupported::note(
            "memory",
            "the script requests no memory, so the default applies; set `resources.memory`",
        )),
        Some(_) => {}
    }
    let memory = memory.filter(|memory| *memory > 0);
    let gpus = gpus(options, unsupported);
    let seconds = options.parse("time", values::seconds)?.filter(|seconds| *seconds > 0);
    let array = options.parse("array", |text| {
        let (indexes, limit) = text.split_once('%').unwrap_or((text, "0"));
        Some((values::indexes(indexes)?, limit.parse::<u32>().ok()?))
    })?;
    let (indexes, limit) = array.unzip();
    // In Slurm, a limit of 0 means that there is none.
    let max_parallel = limit.filter(|limit| *limit > 0);
    let mut env = BTreeMap::from([
        ("SLURM_JOB_ID", "${run.id}".to_owned()),
        ("SLURM_JOB_NAME", literal(name)),
        ("SLURM_CPUS_PER_TASK", cores_per_task.to_string()),
    ]);
    let items = indexes.map(|indexes| {
        let is_plain = (0..).zip(&indexes).all(|(position, index)| position == *index);
        let task_id = if is_plain { "${task.index}" } else { "${task.value}" };
        env.insert("SLURM_ARRAY_TASK_ID", task_id.to_owned());
        env.insert("SLURM_ARRAY_TASK_COUNT", "${task.count}".to_owned());
        env.insert("SLURM_ARRAY_JOB_ID", "${run.id}".to_owned());
        // Slurm gives each array task its own job ID, and scripts rely on that for unique file names.
        env.insert("SLURM_JOB_ID", "${run.id}_${task.index}".to_owned());
        if is_plain { json!(indexes.len()) } else { json!(indexes) }
    });
    env.insert("SLURM_JOBID", env["SLURM_JOB_ID"].clone());
    let unset = ["SLURM_", "SLURMD_"].into_iter().flat_map(|prefix| variables(script, prefix));
    let unset = unset.filter(|name| !env.contains_key(name));
    unsupported.extend(unset.map(|name| Unsupported::new(name, UNSET)));
    Ok(json!({
        "name": sanitize(name),
        "count": items.as_ref().filter(|items| items.is_number()),
        "for_each": items.as_ref().filter(|items| items.is_array()),
        "max_parallel": max_parallel,
        "exec": { "command": ["./script"] },
        "files": { "script": { "text": literal(script), "executable": true } },
        "env": env,
        "resources": { "cpu": cores, "memory": memory.map(|memory| format!("{memory}Mi")), "gpu": gpus },
        "timeout": seconds.map(|seconds| format!("{}m", seconds.div_ceil(60))),
        // Slurm's default `KillWait`.
        "stop_grace": "30s",
    }))
}

/// Returns the number of Slurm tasks, provided that they all run on one node. Otherwise returns 1 and leaves
/// the options in place, so that they are reported as unsupported.
fn processes(options: &mut Options, unsupported: &mut Vec<Unsupported>) -> u64 {
    let has_one_node = options.take_if("nodes", |number| (number == "1").then_some(())).is_some();
    let read = |text: &str| text.parse().ok().filter(|number| has_one_node || *number == 1);
    let processes = options.take_if("ntasks", read).or(options.take_if("ntasks-per-node", read)).unwrap_or(1);
    if processes > 1 {
        let reason = "converted to a single task with their combined cores and memory; start the processes from \
            the script";
        unsupported.push(Unsupported::new(format!("{processes} tasks"), reason));
    }
    processes
}

fn gpus(options: &mut Options, unsupported: &mut Vec<Unsupported>) -> Option<u32> {
    let parse_gres = |text: &str| values::gpus(if text == "gpu" { "1" } else { text.strip_prefix("gpu:")? });
    let (model, count) = options.take_if("gres", parse_gres).or_else(|| {
        ["gpus", "gpus-per-node", "gpus-per-task"].iter().find_map(|name| options.take_if(name, values::gpus))
    })?;
    unsupported.extend(model.map(|model| Unsupported::new(format!("GPU model {model}"), NODES)));
    (count > 0).then_some(count)
}

/// Reports commands in the script that depend on Slurm or its environment.
fn commands(script: &str) -> impl Iterator<Item = Unsupported> {
    (1..).zip(script.lines()).filter_map(|(number, line)| {
        let mut words = line.split('#').next()?.split([' ', '\t', ';', '(', '&', '|', '`']);
        words.find_map(|word| {
            let reason = match word.rsplit_once("bin/").map_or(word, |(_, program)| program) {
                "srun" => "run the program directly",
                "mpirun" | "mpiexec" => ONE_NODE,
                "sbatch" | "scontrol" | "scancel" | "squeue" | "sacct" | "salloc" | "sbcast" => {
                    "the command requires Slurm; add further steps as tasks with `after`"
                }
                "module" | "ml" => {
                    "tasks have no login shell, so the command is not defined; source its init script first, or \
            use a container image"
                }
                _ => return None,
            };
            Some(Unsupported::new(format!("{word} on line {number}"), reason))
        })
    })
}
