//! Points from a command that does not exist to those that the user probably meant. Clap finds misspellings; this
//! module knows the words of kubectl, Nomad, Docker and Airflow. A guess remains a usage error, and never runs.
//!
//! `translate` first looks up the leading words in `PHRASES`. Otherwise it maps one word through `NOUNS` and
//! another through `VERBS`, and keeps the combinations that exist in Berth's command tree. For example,
//! Airflow's `dags trigger` becomes `job run`. The suggested commands are called *pointers*.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

/// Rows of guesses and their meanings. Both columns are lists, separated by a comma and a space.
type Dictionary = &'static [(&'static str, &'static str)];

/// Guesses that cannot be translated word by word.
const PHRASES: Dictionary = &[
    ("status, get all", "run list, service list, operator status"),
    ("ps", "run list, service list"),
    ("init, new, example, examples", "job example, dev"),
    ("up, standalone, compose", "dev, service apply"),
    ("start", "job run, dev"),
    ("down", "service stop"),
    ("version", "--version"),
    ("completion, completions, cheat-sheet, api-resources", "--help"),
    ("plan, diff, job plan", "job apply --plan"),
    ("info, cluster-info, health, server status", "operator status, operator doctor"),
    ("server members, server list, servers, get servers", "operator members"),
    ("join, node add, node join, server join, agent join", "operator join-token"),
    ("agent list, agent status, agent-info", "node list"),
    ("scheduler, server start", "server"),
    ("worker, celery, agent start", "agent"),
    ("backup, restore, operator backup, operator restore", "operator snapshot"),
    ("rollout", "service show, service restart, service rollback"),
    ("label, taint", "node bind"),
    ("auth", "login, whoami"),
    ("logout", "context delete"),
    ("config use-context", "context use"),
    ("config get-contexts, config current-context", "context list"),
    ("config set-context", "context add"),
    ("dags list-runs, job runs, job allocs", "run list --job"),
    ("job cancel, job kill", "run cancel, job stop"),
    ("run delete, run rm, delete run, delete pod", "run cancel"),
    ("node delete, node rm, delete node", "node remove"),
    ("tasks list, get tasks", "run show --tasks"),
    ("queue list", "queue"),
    ("audit list", "audit"),
];

/// Other names for top-level commands, in the singular.
const NOUNS: Dictionary = &[
    ("dag, cronjob, cron, flow, workflow, pipeline", "job"),
    ("pod, po, alloc, allocation, container, task, attempt", "run"),
    ("deployment, svc, statefulset", "service"),
    ("namespace, ns, quota", "tenant"),
    ("agent, worker, host", "node"),
    ("var, configmap", "variable"),
    ("user, role, acl", "token"),
    ("cluster, system, admin", "operator"),
    ("pv, pvc", "volume"),
    ("eval", "why"),
    ("log, tail, attach", "logs"),
    ("stat", "top"),
    ("shell, ssh", "exec"),
    ("dashboard, web, webserver", "ui"),
    ("copy, sync", "cp"),
];

/// Other names for subcommands. Only the meanings that a command has are suggested.
const VERBS: Dictionary = &[
    ("list, ls, ps", "list, ls, deliveries"),
    ("get, status, state", "list, show"),
    ("show, describe, inspect, info, view, details", "show, status, inspect"),
    ("create, add, apply, set, put, deploy, register", "apply, set, create, add, save"),
    ("update, edit, patch, replace", "apply, set"),
    ("delete, remove, rm, destroy, purge", "delete, remove, revoke"),
    ("submit, trigger, dispatch, start, send", "run, emit"),
    ("stop, cancel, kill, abort, terminate", "cancel, stop"),
    ("rerun, restart, clear", "retry"),
    ("suspend, disable", "pause, cordon"),
    ("unpause, enable", "resume, undrain"),
    ("revert, undo", "rollback"),
    ("check, lint, test", "validate, test, doctor"),
    ("init, new", "example, create"),
    ("watch", "wait"),
    ("switch", "use"),
    ("fs, download", "files, get"),
];

const SPEC_EXTENSIONS: [&str; 4] = [".yaml", ".yml", ".json", ".py"];

/// The most commands that are suggested for a verb without a noun.
const POINTERS_MAX: usize = 3;

/// Adds a tip to the error for an unknown command. `args` starts with the name of the program.
pub(crate) fn add_pointers(mut error: clap::Error, berth: &Command, args: &[OsString]) -> clap::Error {
    if !matches!(error.kind(), ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument) {
        return error;
    }

    let words = without_options(berth, args);
    let (parent, depth) = descend(berth, &words);
    let (known, unknown) = words.split_at(depth);

    // If all words are valid, or a real subcommand follows, the mistake is in an option and clap's message
    // fits.
    let is_misplaced_option = error.kind() == ErrorKind::UnknownArgument
        && unknown.iter().any(|word| parent.find_subcommand(word).is_some());
    if unknown.is_empty() || is_misplaced_option {
        return error;
    }

    let mut pointers = translate(berth, &words);
    if !pointers.is_empty() {
        // The word is not misspelled, so similar spellings would mislead: `pause` for `status`.
        error.remove(ContextKind::SuggestedSubcommand);
    } else if known == ["run"] {
        // The word may be the name of a job or an image.
        pointers.push("job run".to_owned());
    } else {
        return error;
    }

    let quoted: Vec<String> = pointers.iter().map(|pointer| format!("'berth {pointer}'")).collect();
    let tip = format!("try {}", quoted.join(" or "));
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Returns the arguments other than options, the values of global options, and `help`.
fn without_options<'a>(berth: &Command, args: &'a [OsString]) -> Vec<&'a str> {
    let mut words = Vec::new();
    let mut rest = args.iter().skip(1).filter_map(|arg| arg.to_str());
    while let Some(word) = rest.next() {
        if berth.get_arguments().any(|option| expects_value(option, word)) {
            rest.next();
        } else if !word.starts_with('-') && word != "help" {
            words.push(word);
        }
    }
    words
}

/// Returns true if `word` names the option, and the next argument is its value.
fn expects_value(option: &Arg, word: &str) -> bool {
    let is_long = option.get_long().is_some_and(|long| word == format!("--{long}"));
    let is_short = option.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && option.get_action().takes_values()
}

/// Returns the deepest command that the first words name, and the number of those words.
fn descend<'a>(berth: &'a Command, words: &[&str]) -> (&'a Command, usize) {
    let mut command = berth;
    for (depth, word) in words.iter().enumerate() {
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => return (command, depth),
        }
    }
    (command, words.len())
}

/// Returns the commands that `words` may stand for, without the leading `berth`.
fn translate(berth: &Command, words: &[&str]) -> Vec<String> {
    for length in [2, 1] {
        let Some(phrase) = words.get(..length) else { continue };
        let meanings = look_up(PHRASES, &phrase.join(" "));
        if !meanings.is_empty() {
            return meanings.into_iter().map(str::to_owned).collect();
        }
    }

    let (parent, depth) = descend(berth, words);
    if !parent.is_subcommand_required_set() {
        return Vec::new();
    }

    match words.split_at(depth) {
        (_, []) => Vec::new(),
        (["service"], [file, ..]) if is_spec(file) => vec!["service apply".to_owned()],
        ([] | ["job" | "run"], [file, ..]) if is_spec(file) => vec!["job run".to_owned()],
        ([], [first, rest @ ..]) => translate_top_level(berth, first, rest.first().copied()),
        ([_], [verb, ..]) => translate_pair(berth, parent, verb),
        (known, [verb, ..]) => find_verbs(parent, &known.join(" "), verb),
    }
}

fn is_spec(word: &str) -> bool {
    SPEC_EXTENSIONS.iter().any(|extension| word.ends_with(extension))
}

/// Translates `dags trigger`, `get jobs`, `jobs` and `doctor`: a noun and a verb in either order, or one of them.
fn translate_top_level(berth: &Command, first: &str, second: Option<&str>) -> Vec<String> {
    let pair = match find_noun(berth, first) {
        Some(noun) => Some((noun, second.unwrap_or("list"))),
        None => second.and_then(|word| find_noun(berth, word)).map(|noun| (noun, first)),
    };
    let pointers = pair.map(|(noun, verb)| translate_pair(berth, noun, verb)).unwrap_or_default();
    if !pointers.is_empty() {
        return pointers;
    }
    if let Some(noun) = find_noun(berth, first) {
        return vec![noun.get_name().to_owned()];
    }

    let all = berth.get_subcommands().flat_map(|noun| find_verbs(noun, noun.get_name(), first));
    all.take(POINTERS_MAX).collect()
}

/// Translates a verb that is applied to a top-level command.
fn translate_pair(berth: &Command, noun: &Command, verb: &str) -> Vec<String> {
    let mut pointers = find_verbs(noun, noun.get_name(), verb);
    if !pointers.is_empty() {
        return pointers;
    }

    // Other tools do not distinguish a job from its runs, so look for the verb under both commands.
    if matches!(noun.get_name(), "job" | "run") {
        let both = berth.get_subcommands().filter(|other| matches!(other.get_name(), "job" | "run"));
        pointers.extend(both.flat_map(|other| find_verbs(other, other.get_name(), verb)));
    }

    // Some verbs, such as `logs`, are top-level commands.
    let top_level = find_noun(berth, verb).filter(|command| !command.has_subcommands());
    pointers.extend(top_level.map(|command| command.get_name().to_owned()));

    // Where there is no `show`, `list` has the details.
    if pointers.is_empty() && look_up(VERBS, verb).contains(&"show") {
        return find_verbs(noun, noun.get_name(), "list");
    }
    pointers
}

/// Finds the top-level command for a word in the singular or plural, or for kubectl's `TYPE/NAME`.
fn find_noun<'a>(berth: &'a Command, word: &str) -> Option<&'a Command> {
    let word = word.split_once('/').map_or(word, |(kind, _)| kind);
    let forms = [Some(word), word.strip_suffix('s'), word.strip_suffix("es")];
    forms.into_iter().flatten().find_map(|form| {
        let name = look_up(NOUNS, form).first().copied().unwrap_or(form);
        berth.find_subcommand(name).filter(|command| !command.is_hide_set())
    })
}

/// Returns the subcommands of `parent` that `verb` may stand for, each preceded by `path`.
fn find_verbs(parent: &Command, path: &str, verb: &str) -> Vec<String> {
    let names = if parent.find_subcommand(verb).is_some() { vec![verb] } else { look_up(VERBS, verb) };
    let found = names.into_iter().filter_map(|name| parent.find_subcommand(name));
    found.map(|command| format!("{path} {}", command.get_name())).collect()
}

fn look_up(dictionary: Dictionary, guess: &str) -> Vec<&'static str> {
    let rows = dictionary.iter().filter(|(guesses, _)| guesses.split(", ").any(|known| known == guess));
    rows.flat_map(|&(_, meanings)| meanings.split(", ")).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::cli::Cli;

    /// Returns the error for a command line, as clap reports it and with pointers.
    fn errors(line: &str) -> (String, String) {
        let args: Vec<OsString> = format!("berth {line}").split(' ').map(OsString::from).collect();
        let mut berth = Cli::command();
        let error = berth.try_get_matches_from_mut(&args).expect_err(line);
        (error.to_string(), add_pointers(error, &berth, &args).to_string())
    }

    fn meanings(dictionary: Dictionary) -> impl Iterator<Item = &'static str> {
        dictionary.iter().flat_map(|&(_, meanings)| meanings.split(", "))
    }

    fn has_descendant(command: &Command, name: &str) -> bool {
        command.get_subcommands().any(|child| child.get_name() == name || has_descendant(child, name))
    }

    #[test]
    fn guesses_get_a_pointer_at_every_level() {
        for (guess, pointer) in [
            ("status", "run list"),
            ("init", "job example"),
            ("doctor", "operator doctor"),
            ("help doctor", "operator doctor"),
            ("version", "--version"),
            ("ps -a", "run list"),
            ("apply -f job.yaml", "job apply"),
            ("flows.py", "job run"),
            ("run job.yaml", "job run"),
            ("run --wait job.yaml", "job run"),
            ("run --rm alpine", "job run"),
            ("get jobs", "job list"),
            ("--server a:1 -o json get nodes", "node list"),
            ("describe pod/nightly", "run show"),
            ("uncordon n1", "node undrain"),
            ("tenants", "tenant list"),
            ("dags trigger nightly", "job run"),
            ("tasks clear nightly", "run retry"),
            ("alloc logs 1z", "logs"),
            ("stats", "top"),
            ("job status nightly", "job list"),
            ("job retry nightly", "run retry"),
            ("secret create db", "secret set"),
            ("volume inspect data", "volume list"),
            ("operator keys show", "operator keys status"),
        ] {
            let (_, message) = errors(guess);
            assert!(message.contains(&format!("tip: try 'berth {pointer}'")), "{guess}: {message}");
            assert!(!message.contains("similar subcommand"), "{guess}: {message}");
        }
    }

    #[test]
    fn other_mistakes_keep_their_errors() {
        for line in ["jbo", "job lisst", "xyzzy", "run", "logs status --nope", "run --tenant acme list"] {
            let (original, message) = errors(line);
            assert_eq!(message, original);
        }

        assert!(errors("run lisst").1.contains("'list'"));
    }

    #[test]
    #[cfg(feature = "daemons")]
    fn no_phrase_is_shadowed_by_a_command() {
        for guess in PHRASES.iter().flat_map(|&(guesses, _)| guesses.split(", ")) {
            let (_, message) = errors(guess);
            assert!(message.contains("tip: try 'berth "), "{guess}: {message}");
        }
    }

    #[test]
    #[cfg(feature = "daemons")]
    fn every_pointer_is_a_real_command() {
        let mut berth = Cli::command();
        berth.build();

        for pointer in meanings(PHRASES).chain(meanings(NOUNS)) {
            let words: Vec<&str> = pointer.split(' ').collect();
            let (command, depth) = descend(&berth, &words);
            for word in &words[depth..] {
                let long = word.strip_prefix("--").expect(pointer);
                assert!(command.get_arguments().any(|option| option.get_long() == Some(long)), "{pointer}");
            }
        }

        for verb in meanings(VERBS) {
            assert!(has_descendant(&berth, verb), "{verb}");
        }
    }
}
