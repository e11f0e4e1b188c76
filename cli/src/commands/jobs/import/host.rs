//! Finds the files and services of its host that a command uses, and that a default sandbox hides.
//!
//! The importers for cron and Chronos use this to warn about commands that used to run directly on a host.
//! Such a command does not always fail in a sandbox: `tar cf - /var/log | gzip` succeeds with an empty
//! archive.
//!
//! The checks are heuristics over a scanned `Script`, in whose words each shell expansion has become a bare
//! `$`. They look for paths that are hidden or read-only, for connections to localhost, and for programs that
//! need the host's daemons or another user.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::slice;

use super::draft::{USER, Unsupported};
use super::shell::{Command, Script, file_name};

/// The host's directories that the shim mounts in every sandbox, read-only.
const SYSTEM_DIRS: [&str; 9] =
    ["/usr", "/etc", "/opt", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32"];
/// Paths that work in a sandbox as they do on the host.
#[rustfmt::skip]
const SPECIAL_FILES: [&str; 14] = [
    "/dev/fd", "/dev/null", "/dev/random", "/dev/stderr", "/dev/stdin", "/dev/stdout", "/dev/tcp", "/dev/urandom",
    "/dev/zero", "/proc/cpuinfo", "/proc/loadavg", "/proc/meminfo", "/proc/self", "/proc/uptime",
];
/// Programs whose arguments are never paths.
const TEXT_PROGRAMS: [&str; 6] = ["date", "echo", "expr", "logger", "printf", "tr"];
/// Programs that change the files that they are given.
const WRITERS: [&str; 6] = ["mkdir", "mv", "rm", "rmdir", "tee", "touch"];
/// Programs that `find` can run without changing what it finds.
const READERS: [&str; 9] = ["cat", "du", "echo", "grep", "ls", "md5sum", "sha256sum", "stat", "wc"];
/// Words without a slash that name hidden files in the root directory.
const ROOT_ENTRIES: [&str; 10] = [".", "*", "boot", "data", "home", "media", "mnt", "srv", "tmp", "var"];
/// Programs that connect to a server on the same host by default.
const LOCAL_CLIENTS: [&str; 8] =
    ["mariadb-dump", "mongodump", "mysql", "mysqldump", "pg_dump", "pg_dumpall", "psql", "redis-cli"];
/// Programs that inspect or change the host without being given a path.
#[rustfmt::skip]
const HOST_TOOLS: &[&str] = &[
    // Daemons and processes.
    "docker", "fuser", "journalctl", "killall", "lsof", "pgrep", "pidof", "pkill", "podman", "ps", "pstree",
    "service", "supervisorctl", "systemctl", "top",
    // Databases in `/var` and `/run`.
    "apt", "apt-cache", "apt-get", "apt-mark", "crontab", "dnf", "dpkg", "dpkg-query", "last", "lastlog", "locate",
    "logrotate", "mailq", "rpm", "snap", "updatedb", "users", "w", "who", "yum", "zypper",
    // Devices, mounts and the kernel.
    "dmesg", "findmnt", "fstrim", "hwclock", "lsblk", "modprobe", "mount", "ntpdate", "poweroff", "reboot",
    "shutdown", "smartctl", "sysctl", "umount", "zfs", "zpool",
    // Network interfaces.
    "arp", "ifconfig", "ip", "iptables", "iptables-save", "netstat", "nft", "ss",
];
/// Programs that run another one, unlike interpreters, whose arguments belong to a script.
const LAUNCHERS: [&str; 9] =
    ["chronic", "env", "exec", "flock", "ionice", "nice", "nohup", "timeout", "xargs"];
/// Visible paths that have contents which only root can read.
const RESTRICTED_PATHS: [&str; 7] = [
    "/etc/gshadow",
    "/etc/letsencrypt",
    "/etc/shadow",
    "/etc/ssh",
    "/etc/ssl/private",
    "/etc/sudoers",
    "/etc/sudoers.d",
];

const PATHS: &str = "a task sees only the host's system directories, read-only, unless the node's policy has the \
    path in `host_paths` or `writable_paths`; for files that need their owner's permissions, also set \
    `security.user` to that UID, and list it in the policy's `users`";
const LOCALHOST: &str = "a task has its own localhost, so use the host's address or set `network: host`";
const HOST_STATE: &str = "a task cannot reach the host's daemons, processes, devices and system databases";
const RESTRICTED: &str = "a task has its own user, and misses the files there that only root can read";

/// Reports what a command that ran directly on a host would miss. All paths and `localhost` are in one item.
pub(super) fn dependencies(script: &Script, env: &BTreeMap<&str, &str>) -> Vec<Unsupported> {
    let mut found = Vec::from_iter(report(hidden_paths(script, env), uses_localhost(script, env)));

    for command in &script.commands {
        found.extend(find_host_tool(command).map(|program| Unsupported::new(program, HOST_STATE)));
        if command.program() != "cd" {
            let paths = possible_paths(command).into_iter().flat_map(absolute_paths);
            found.extend(
                paths.filter(|path| is_restricted(path)).map(|path| Unsupported::new(path, RESTRICTED)),
            );
        }

        let words = command.argv().iter().map(|word| file_name(word));
        let switches = words.filter(|word| ["su", "sudo", "runuser"].contains(word));
        found.extend(switches.map(|program| Unsupported::new(program, USER)));
    }
    found
}

fn find_host_tool(command: &Command) -> Option<&str> {
    let program = command.program();
    if LAUNCHERS.contains(&program) {
        return command.argv().iter().map(|word| file_name(word)).find(|name| HOST_TOOLS.contains(name));
    }

    let lists_all_mounts = program == "df" && command.argv().iter().skip(1).all(|word| word.starts_with('-'));
    (lists_all_mounts || HOST_TOOLS.contains(&program)).then_some(program)
}

/// Returns true if a visible path is, or contains, one that only root can read in full.
fn is_restricted(path: &str) -> bool {
    let path = path.trim_end_matches('*');
    let contains_restricted = RESTRICTED_PATHS.iter().any(|restricted| is_under(restricted, &[path]));
    is_under(path, &RESTRICTED_PATHS) || (contains_restricted && is_under(path, &SYSTEM_DIRS))
}

/// Reports the use of `localhost` by a container that shared the host's network, but not its files.
pub(super) fn network_dependency(script: &Script, env: &BTreeMap<&str, &str>) -> Option<Unsupported> {
    report(BTreeSet::new(), uses_localhost(script, env))
}

fn report(paths: BTreeSet<String>, has_localhost: bool) -> Option<Unsupported> {
    let reason = match (paths.is_empty(), has_localhost) {
        (true, false) => return None,
        (true, true) => LOCALHOST.to_owned(),
        (false, false) => PATHS.to_owned(),
        (false, true) => format!("{PATHS}; {LOCALHOST}"),
    };

    // The scan has reduced each expansion to `$`.
    let mut names: Vec<String> = paths.into_iter().map(|path| path.replace('$', "*")).collect();
    if has_localhost {
        names.push("localhost".to_owned());
    }
    Some(Unsupported::new(format!("the host's {}", names.join(", ")), reason))
}

/// Returns the paths that would not work in a sandbox: those read outside of `SYSTEM_DIRS`, and all that are
/// written, except for `SPECIAL_FILES`. Follows `cd` in order to resolve relative paths.
fn hidden_paths(script: &Script, env: &BTreeMap<&str, &str>) -> BTreeSet<String> {
    let mut read: Vec<String> = env.values().copied().flat_map(absolute_paths).map(str::to_owned).collect();
    let mut written = Vec::new();
    let mut directory: Option<String> = None;

    for command in &script.commands {
        for word in possible_paths(command) {
            // A relative read matters only after `cd /`. Any other directory is either visible with all of
            // its contents, or hidden and already reported.
            let is_in_root =
                directory.as_deref() == Some("/") && (word.contains('/') || ROOT_ENTRIES.contains(&word));
            read.extend(resolve(word, is_in_root.then_some("/")));
        }
        for word in command.outputs.iter().chain(written_operands(command)) {
            written.extend(resolve(word, directory.as_deref()));
        }

        if command.program() == "cd" {
            // A hidden directory is reported itself, which covers the paths in it.
            let target = command.argv().get(1).and_then(|word| resolve(word, directory.as_deref()).pop());
            directory = target.filter(|path| path == "/" || is_under(path, &SYSTEM_DIRS));
        }
    }

    read.retain(|path| !is_under(path, &SYSTEM_DIRS));
    read.into_iter().chain(written).filter(|path| !is_under(path, &SPECIAL_FILES)).collect()
}

/// Returns true if `path` is one of `dirs` or inside one. A path with `..` could lead out again, and never
/// is.
fn is_under(path: &str, dirs: &[&str]) -> bool {
    !path.contains("/..") && dirs.iter().any(|dir| Path::new(path).starts_with(dir))
}

/// Returns the paths in a word as absolute ones. Without a `directory`, a relative path is left out.
fn resolve(word: &str, directory: Option<&str>) -> Vec<String> {
    let is_relative = !word.starts_with(['/', '$', '-']) && !word.contains([':', '=', '@', ' ']);
    match directory {
        Some(directory) if word == "." => vec![directory.to_owned()],
        Some(directory) if is_relative => {
            vec![format!("{}/{}", directory.trim_end_matches('/'), word.trim_start_matches("./"))]
        }
        _ => absolute_paths(word).into_iter().map(str::to_owned).collect(),
    }
}

/// Returns the arguments that name what a command changes.
fn written_operands(command: &Command) -> &[String] {
    let arguments = command.argv().get(1..).unwrap_or_default();
    match (command.program(), arguments) {
        ("cp" | "rsync", [.., target]) => slice::from_ref(target),
        ("tar", [mode, archive, ..]) if mode.contains('c') && mode.ends_with('f') => slice::from_ref(archive),
        ("find", _) if has_writing_action(arguments) => {
            let precedes_expression = |word: &&String| {
                !word.starts_with(['-', '(', '!']) || ["-H", "-L", "-P"].contains(&word.as_str())
            };
            let expression_start = arguments.iter().take_while(precedes_expression).count();
            &arguments[..expression_start]
        }
        (program, _) if WRITERS.contains(&program) => arguments,
        _ => &[],
    }
}

/// Returns true if these arguments make `find` change files. A failure to do so could go unnoticed, because
/// `find` can succeed even if the program that it runs fails.
fn has_writing_action(arguments: &[String]) -> bool {
    let runs_writer = |pair: &[String]| {
        ["-exec", "-execdir"].contains(&pair[0].as_str()) && !READERS.contains(&file_name(&pair[1]))
    };
    arguments.iter().any(|word| word == "-delete") || arguments.windows(2).any(runs_writer)
}

/// Returns the words of a command that may name files on its host.
fn possible_paths(command: &Command) -> Vec<&str> {
    let program = command.program();
    let arguments = command.argv().get(1..).unwrap_or_default();
    let leading = &command.words[..command.words.len() - arguments.len()];
    let mut words: Vec<&str> = leading.iter().chain(&command.inputs).map(String::as_str).collect();
    if TEXT_PROGRAMS.contains(&program) {
        return words;
    }

    // Skip the arguments that only look like local paths: the pattern in `sed /x/d`, the remote command of
    // `ssh`, the slash in `cut -d /` or `cd /`, and the script of `sh -c`, whose commands are scanned
    // separately.
    let inner_script = command.inner_script();
    let mut expects_pattern = ["awk", "egrep", "grep", "sed"].contains(&program);
    let mut previous = "";
    for word in arguments.iter().map(String::as_str) {
        let is_first_operand = expects_pattern && !word.starts_with('-');
        let is_pattern = is_first_operand && previous != "-f";
        let is_remote = program == "ssh" && !["-F", "-i"].contains(&previous);
        let is_bare_slash = word == "/" && ["cd", "cut"].contains(&program);
        if !(is_pattern || is_remote || is_bare_slash || inner_script == Some(word)) {
            words.push(word);
        }

        if is_first_operand {
            expects_pattern = false;
        }
        previous = word;
    }
    words
}

/// Returns the absolute paths in a word such as `/a`, `--out=/a`, `-o/a`, `/a:/b` or `open('/a')`.
fn absolute_paths(word: &str) -> Vec<&str> {
    if let Some((_, rest)) = word.split_once("://") {
        return if rest.starts_with('/') { vec![rest] } else { Vec::new() };
    }

    // Strip the option from `-o/a`, but not from `-d/`, where the lone slash is a delimiter and not a path.
    let has_short_option = word.starts_with('-') && word.len() > 3;
    let value = if has_short_option { word.get(2..).unwrap_or(word) } else { word };
    let parts = value.split(['=', '\'', '"', '@']).filter(|part| part.starts_with(['/', '$']));
    parts.flat_map(|part| part.split(':')).filter(|path| path.starts_with('/')).collect()
}

fn uses_localhost(script: &Script, env: &BTreeMap<&str, &str>) -> bool {
    let is_local = |text: &str| {
        let mut names = text.split(|c: char| !c.is_alphanumeric() && c != '.');
        // `hlocalhost` is what remains of `-hlocalhost`.
        text.contains("[::1]")
            || names.any(|name| ["localhost", "127.0.0.1"].contains(&name.trim_start_matches('h')))
    };
    if env.iter().any(|(name, value)| !["MAILTO", "MAILFROM"].contains(name) && is_local(value)) {
        return true;
    }

    let has_host_variable = env.contains_key("PGHOST") || env.contains_key("MYSQL_HOST");
    let has_server_in_variable = may_expand_to_server(script, env);
    let is_server = |word: &str| names_server(word) || (word == "$" && has_server_in_variable);

    for command in script.commands.iter().filter(|command| !TEXT_PROGRAMS.contains(&command.program())) {
        if command.words.iter().any(|word| is_local(word)) {
            return true;
        }

        // A database client that is given no server connects to localhost.
        let has_server = has_host_variable || command.words.iter().any(|word| is_server(word));
        if LOCAL_CLIENTS.contains(&command.program()) && !has_server {
            return true;
        }
    }
    false
}

/// Returns true if the arguments of a database client in `text` select a server.
fn names_server(text: &str) -> bool {
    let has_option = text.split([' ', '=']).any(|word| word.starts_with("-h") || word == "--host");
    has_option || ["://", "host=", "hostaddr=", "HOST="].into_iter().any(|marker| text.contains(marker))
}

/// Returns true if one of a script's variables names a server, or has an unknown value.
fn may_expand_to_server(script: &Script, env: &BTreeMap<&str, &str>) -> bool {
    let assignments = script.commands.iter().filter(|command| ["", "export"].contains(&command.program()));
    assignments.flat_map(|command| &command.words).any(|word| names_server(word))
        || script.inherited.iter().any(|name| env.get(name.as_str()).copied().is_none_or(names_server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_path_needs_a_grant_and_its_owner() {
        let found = dependencies(&Script::scan("/home/site/cron.sh > /home/site/cron.log"), &BTreeMap::new());
        let text = format!("{found:?}");
        assert!(
            ["`writable_paths`", "`security.user`", "`users`"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }

    #[test]
    fn lists_what_the_sandbox_hides_in_one_item() {
        for (text, expected) in [
            ("tar cf - /var/log/apt | gzip > /data/logs.tgz", "/data/logs.tgz, /var/log/apt"),
            ("A=/a x --out=/b -o/c @/d file:///e < /f", "/a, /b, /c, /d, /e, /f"),
            ("sh -c '/srv/x /tmp/$(date)' && curl localhost:80/a", "/srv/x, /tmp/*, localhost"),
            ("cat /opt/a /optional /etc/../root >> /opt/log", "/etc/../root, /opt/log, /optional"),
            ("sed /old/d /var/a; df /", "/, /var/a"),
            ("mysqldump shop | gzip", "localhost"),
            ("mysqldump ghost | gzip", "localhost"),
            ("pg_dump $DB | gzip", "localhost"),
            ("pg_dump $URL; psql host=db; mysql --host=db", ""),
            ("find /opt/logs -mtime +7 -exec rm {} \\;", "/opt/logs"),
            ("cd /opt/logs && find . -delete; x > out", "/opt/logs, /opt/logs/out"),
            ("cp /etc/a /opt/b; tar czf /opt/c /etc", "/opt/b, /opt/c | /etc"),
            ("tar cf - /etc/ssl/ /etc/shadow /etc/ssl/certs | wc -c", "/etc/ssl/ | /etc/shadow"),
            ("dpkg -l | wc -l; ps aux | wc -l; df -h", "dpkg | ps | df"),
            ("nice -n 5 /sbin/hwclock --systohc", "hwclock"),
            ("cd /etc; echo ps /etc; ssh db dpkg -l; df /opt", ""),
            ("cd / && tar cf - etc/a home var/log | ssh b 'cat >x'", "/home, /var/log"),
            ("cd /opt && bin/x; find . -exec grep a {} +; rsync a web:b", ""),
            ("curl http://127.0.0.1/cron", "localhost"),
            ("cd / && /usr/bin/x /etc/x.conf > /dev/null 2>&1", ""),
            ("echo /a localhost | cut -d/ -f2; ssh db ls /var; rsync db:/a web:/b", ""),
            ("curl 'https://example.org/a?b=/c'; psql -h db", ""),
        ] {
            let env = BTreeMap::from([("DB", "shop"), ("URL", "postgres://db/shop")]);
            let found = dependencies(&Script::scan(text), &env);
            let lists: Vec<&str> =
                found.iter().map(|item| item.what.trim_start_matches("the host's ")).collect();
            assert_eq!(lists.join(" | "), expected, "{text}");
        }
    }
}
