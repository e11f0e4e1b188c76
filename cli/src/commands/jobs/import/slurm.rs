//! Reads a batch script of Slurm. The script goes into the spec as it is.

mod options;
mod values;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::options::Options;
use super::draft::{Draft, Lost, NO_FIELD, NODES, NOTIFY, POOL, literal, variables};
use super::job_name::adapt;

const ONE_NODE: &str =
    "a task runs on one node: `count` with `gang: true` places several together, but nothing starts MPI";
const FOLDER: &str =
    "a task begins in a directory of its own: bring files with --upload, and keep results in `volumes`";

/// `name` is for a script without `--job-name`.
pub(super) fn read(script: &str, name: &str) -> Result<Vec<Draft>, String> {
    if !script.starts_with("#!") {
        return Err("it does not begin with `#!`".to_owned());
    }
    if script.contains("\r\n") {
        return Err("its lines end as in Windows".to_owned());
    }
    let mut options = Options::read(script)?;
    let name = options.take("job-name").unwrap_or_else(|| name.to_owned());
    let mut lost = Vec::new();
    let fields = task(script, &name, &mut options, &mut lost).map(|task| json!({ "tasks": [task] }));
    lost.extend(options.rest().map(|name| Lost::new(format!("--{name}"), reason(&name))));
    lost.extend(commands(script));
    lost.push(Lost::new("the folder of the submission", FOLDER));
    Ok(vec![Draft { name, fields, lost }])
}

fn task(script: &str, name: &str, options: &mut Options, lost: &mut Vec<Lost>) -> Result<Value, String> {
    let cores_each: u64 = options.parse("cpus-per-task", |text| text.parse().ok())?.unwrap_or(1);
    let cores = cores_each.saturating_mul(processes(options, lost));
    let of_cores = options.parse("mem-per-cpu", |text| values::mebibytes(text)?.checked_mul(cores))?;
    let memory = options.parse("mem", values::mebibytes)?.or(of_cores).filter(|memory| *memory > 0);
    if memory.is_none() {
        lost.push(Lost::new(
            "memory",
            "the script names no amount, so it gets the default: set `resources.memory`",
        ));
    }
    let gpus = gpus(options, lost);
    let seconds = options.parse("time", values::seconds)?.filter(|seconds| *seconds > 0);
    let indexes = options.parse("array", |text| {
        if text.contains('%') {
            lost.push(Lost::new(
                "% in --array",
                "all tasks run at once, as far as the limits of the tenant allow",
            ));
        }
        values::indexes(text.split('%').next()?)
    })?;
    let mut known = BTreeMap::from([
        ("SLURM_JOB_ID", "${run.id}".to_owned()),
        ("SLURM_JOB_NAME", literal(name)),
        ("SLURM_CPUS_PER_TASK", cores_each.to_string()),
    ]);
    let count = indexes.map(|indexes| {
        let is_plain = (0..).zip(&indexes).all(|(place, index)| place == *index);
        let own = if is_plain { "${task.index}" } else { "${task.value}" };
        known.insert("SLURM_ARRAY_TASK_ID", own.to_owned());
        known.insert("SLURM_ARRAY_TASK_COUNT", "${task.count}".to_owned());
        known.insert("SLURM_ARRAY_JOB_ID", "${run.id}".to_owned());
        // Scripts make names of files from it, and each task of an array has its own.
        known.insert("SLURM_JOB_ID", "${run.id}_${task.index}".to_owned());
        if is_plain { json!(indexes.len()) } else { json!(indexes) }
    });
    let unset = ["SLURM_", "SLURMD_"].into_iter().flat_map(|prefix| variables(script, prefix));
    let unset = unset.filter(|name| !known.contains_key(name));
    lost.extend(unset.map(|name| Lost::new(name, "it is not set: write it in `env`")));
    Ok(json!({
        "name": adapt(name),
        "count": count,
        "exec": { "command": ["./script"] },
        "files": { "script": { "text": literal(script), "executable": true } },
        "env": known,
        "resources": { "cpu": cores, "memory": memory.map(|memory| format!("{memory}Mi")), "gpu": gpus },
        "timeout": seconds.map(|seconds| format!("{}m", seconds.div_ceil(60))),
    }))
}

/// The number of Slurm's tasks, if all are on one node. Otherwise their options stay, and are listed.
fn processes(options: &mut Options, lost: &mut Vec<Lost>) -> u64 {
    let has_one_node = options.take_if("nodes", |number| (number == "1").then_some(())).is_some();
    let read = |text: &str| text.parse().ok().filter(|number| has_one_node || *number == 1);
    let processes = options.take_if("ntasks", read).or(options.take_if("ntasks-per-node", read)).unwrap_or(1);
    if processes > 1 {
        let why = "one task gets their cores and memory: let the script start the processes";
        lost.push(Lost::new(format!("{processes} tasks"), why));
    }
    processes
}

fn gpus(options: &mut Options, lost: &mut Vec<Lost>) -> Option<u32> {
    let of_gres = |text: &str| values::gpus(if text == "gpu" { "1" } else { text.strip_prefix("gpu:")? });
    let (model, count) = options.take_if("gres", of_gres).or_else(|| {
        ["gpus", "gpus-per-node", "gpus-per-task"].iter().find_map(|name| options.take_if(name, values::gpus))
    })?;
    lost.extend(model.map(|model| Lost::new(format!("the model {model} of GPU"), NODES)));
    (count > 0).then_some(count)
}

fn reason(option: &str) -> &'static str {
    match option {
        "partition" => POOL,
        "constraint" | "nodelist" | "exclude" => NODES,
        "mail-user" | "mail-type" => NOTIFY,
        "nodes" | "ntasks" | "ntasks-per-node" => ONE_NODE,
        "output" | "error" => "`berth logs` shows the output",
        "account" | "qos" => "a job uses the share of its tenant: give --tenant",
        "dependency" => "jobs follow each other by their names: write `after`",
        "begin" => "write `schedule: { at: INSTANT }`",
        "chdir" => "a task begins in an empty directory: write `cd` in the script",
        "export" => "a task inherits no variables: write them in `env`",
        "gres" => "write in `resources` what the nodes offer",
        _ => NO_FIELD,
    }
}

/// Commands of the script that need Slurm or its surroundings.
fn commands(script: &str) -> impl Iterator<Item = Lost> {
    (1..).zip(script.lines()).filter_map(|(number, line)| {
        let mut words = line.split('#').next()?.split([' ', '\t', ';', '(', '&', '|', '`']);
        words.find_map(|word| {
            let why = match word.rsplit_once("bin/").map_or(word, |(_, program)| program) {
                "srun" => "start the program without it",
                "mpirun" | "mpiexec" => ONE_NODE,
                "sbatch" | "scontrol" | "scancel" => {
                    "it needs Slurm: write further steps as tasks with `after`"
                }
                "module" | "ml" => "no login shell sets it up: source its script first, or use an image",
                _ => return None,
            };
            Some(Lost::new(format!("{word} in line {number}"), why))
        })
    })
}
