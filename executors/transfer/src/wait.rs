//! Waits until conditions hold: files that are there, services that answer.
//!
//! ```text
//! every 30000                         milliseconds
//! until 1797909160000                 by the clock; without it there is no end
//! exists az://lake/in/                a condition, and then what must hold of it beside that
//! min_count 3
//! http https://example.org/health
//! new az://lake/in/*.csv              files that a job has not had, and then the hashes of those that it has
//! known 1f3a 77c0
//! ```

mod listing;

use std::fs;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use self::listing::Listing;
use crate::copy::digest::Sum;
use crate::error::{Error, Kind};
use crate::http;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::Options;
use crate::spec::{Line, TransferSpec};
use crate::store::{Entry, now_ns};
use crate::task::{self, shell, shutdown};

/// The name of the file that says what to wait for.
pub const WAIT: &str = "wait";
/// An attempt ends after this time, and the next one goes on, so that a wait of days is seen to be alive.
const LOOK_FOR: Duration = Duration::from_secs(600);
/// How long a service may be away before a look ends. The next one may find it.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long a command may take.
const COMMAND_MAX: Duration = Duration::from_secs(300);
/// How long a port may take to accept a connection.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// What to wait for.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Wait {
    every: Duration,
    until_ms: Option<u64>,
    runs_anyway: bool,
    conditions: Vec<Condition>,
    listing: Option<Listing>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Condition {
    kind: Subject,
    min_count: u64,
    min_size: u64,
    newer_than: Option<Duration>,
    stable_for: Option<Duration>,
    status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Subject {
    Exists(String),
    Absent(String),
    Http(String),
    Tcp(String),
    /// A command that must end with success.
    Command(String),
    /// A connection whose store lets us in.
    Connection(String),
}

/// What was seen of a place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Seen {
    count: u64,
    bytes: u64,
    newest_ns: u64,
    /// Another one when anything is different.
    digest: Sum,
}

impl Wait {
    /// Reads what an agent has written into this directory.
    ///
    /// # Errors
    /// It cannot be read, or names something that this release does not know.
    pub fn read(dir: &Path) -> Result<Wait, Error> {
        let text = fs::read_to_string(dir.join(WAIT));
        Wait::parse(&text.map_err(|error| Error::of_disk("read what to wait for", &error))?)
    }

    fn parse(text: &str) -> Result<Wait, Error> {
        let mut wait = Wait { every: Duration::from_secs(30), ..Wait::default() };
        for line in Line::all(text) {
            let Line { name, value } = &line;
            let subject = match *name {
                "exists" => Some(Subject::Exists(value.clone())),
                "absent" => Some(Subject::Absent(value.clone())),
                "http" => Some(Subject::Http(value.clone())),
                "tcp" => Some(Subject::Tcp(value.clone())),
                "command" => Some(Subject::Command(value.clone())),
                "connection" => Some(Subject::Connection(value.clone())),
                _ => None,
            };
            if let Some(kind) = subject {
                let (newer_than, stable_for) = (None, None);
                wait.conditions.push(Condition {
                    kind,
                    min_count: 1,
                    min_size: 0,
                    newer_than,
                    stable_for,
                    status: 200,
                });
                continue;
            }
            let span = || line.number().map(Duration::from_millis);
            match (*name, wait.conditions.last_mut()) {
                ("every", _) => wait.every = span()?,
                ("until", _) => wait.until_ms = Some(line.number()?),
                ("on_timeout", _) => wait.runs_anyway = value == "run",
                ("new", _) => wait.listing = Some(Listing::new(value)),
                ("known", _) => wait.listing.as_mut().ok_or_else(|| line.unknown())?.know(value),
                ("min_count", Some(last)) => last.min_count = line.number()?,
                ("min_size", Some(last)) => last.min_size = line.number()?,
                ("newer_than", Some(last)) => last.newer_than = Some(span()?),
                ("stable_for", Some(last)) => last.stable_for = Some(span()?),
                ("status", Some(last)) => last.status = u16::try_from(line.number()?).unwrap_or(0),
                _ => return Err(line.unknown()),
            }
        }
        Ok(wait)
    }

    /// Looks until all conditions hold. `tell` hears what is missing. Returns what still is when the task goes on anyway.
    ///
    /// # Errors
    /// They did not hold in time, or can never be looked at.
    pub fn run(&mut self, dir: &Path, mut tell: impl FnMut(&str)) -> Result<Option<String>, Error> {
        let began = Instant::now();
        let longest =
            self.conditions.iter().filter_map(|condition| condition.stable_for).max().unwrap_or_default();
        let mut seen: Vec<(Seen, Instant)> = vec![(Seen::default(), began); self.conditions.len()];
        let mut is_first = true;
        loop {
            let mut missing = None;
            let looks =
                self.conditions.iter().zip(&mut seen).map(|(condition, seen)| condition.missing(dir, seen));
            for look in looks.chain(self.listing.as_mut().map(|listing| listing.missing(dir))) {
                missing = missing.or(match look {
                    // The next look may find it.
                    Err(Error { kind: Kind::Away | Kind::Disk, text }) => Some(text),
                    found => found?,
                });
            }
            let Some(missing) = missing else { return Ok(None) };
            tell(&missing);
            let left =
                self.until_ms.map(|until| Duration::from_millis(until.saturating_sub(now_ns() / 1_000_000)));
            if left.is_some_and(|left| left.is_zero()) {
                if self.runs_anyway {
                    return Ok(Some(missing));
                }
                let waited = if is_first { "" } else { "it has waited long enough: " };
                return Err(Error::new(Kind::TimedOut, format!("{waited}{missing}")));
            }
            if began.elapsed() >= LOOK_FOR + longest {
                return Err(Error::new(Kind::Stopped, format!("it still waits, and looks on: {missing}")));
            }
            shutdown::pause(left.map_or(self.every, |left| self.every.min(left)))?;
            is_first = false;
        }
    }

    /// What the last look has found, as lines of `key=value`.
    pub fn outputs(&self) -> &str {
        self.listing.as_ref().map_or("", Listing::report)
    }
}

impl Condition {
    /// Why it does not hold yet; `None` if it does. `seen` is what was seen last, and since when it is so.
    fn missing(&self, dir: &Path, seen: &mut (Seen, Instant)) -> Result<Option<String>, Error> {
        match &self.kind {
            Subject::Http(url) => {
                let shown = url.split('?').next().unwrap_or_default();
                Ok(match http::status(url) {
                    Ok(status) if status == self.status => None,
                    Ok(status) => Some(format!("{shown} answers {status}")),
                    Err(why) => Some(format!("{shown} does not answer: {why}")),
                })
            }
            Subject::Tcp(address) => {
                let found = address.to_socket_addrs().map(|mut found| found.next());
                let reached = found.and_then(|found| match found {
                    Some(found) => TcpStream::connect_timeout(&found, CONNECT_MAX),
                    None => Err(std::io::Error::other("it has no address")),
                });
                Ok(reached.err().map(|error| format!("{address} does not accept connections: {error}")))
            }
            Subject::Command(command) => run(command, COMMAND_MAX),
            Subject::Connection(name) => location::reach(dir, name).map(|()| None),
            Subject::Absent(place) if matches!(task::mount_of(place).as_deref(), Some("/" | "/tmp")) => {
                Ok(Some(format!(
                    "tasks do not see {place}: `host_paths` in the node's policy can name its folder"
                )))
            }
            Subject::Absent(place) => {
                Ok((look(dir, place)?.count > 0).then(|| format!("{place} is still there")))
            }
            Subject::Exists(place) => {
                let now = look(dir, place)?;
                if now != seen.0 {
                    *seen = (now, Instant::now());
                }
                Ok(self.lacking(place, now, seen.1.elapsed()))
            }
        }
    }

    fn lacking(&self, place: &str, now: Seen, unchanged: Duration) -> Option<String> {
        let age = Duration::from_nanos(now_ns().saturating_sub(now.newest_ns));
        let is_old = self.newer_than.is_some_and(|span| age > span);
        match now.count {
            0 => Some(format!("{place} is not there yet")),
            count if count < self.min_count => {
                let what = if location::is_table(place) { "rows" } else { "files" };
                Some(format!("{place} has {count} of {} {what}", self.min_count))
            }
            _ if now.bytes < self.min_size => {
                Some(format!("{place} has {} of {} bytes", now.bytes, self.min_size))
            }
            _ if is_old => Some(format!("nothing of {place} is new enough")),
            _ if self.stable_for.is_some_and(|span| unchanged < span) => {
                Some(format!("{place} has just changed"))
            }
            _ => None,
        }
    }
}

/// Why a command has not ended with success within this time; `None` if it has.
fn run(command: &str, most: Duration) -> Result<Option<String>, Error> {
    let mut shell = shell::plain(command);
    shell.stdin(Stdio::null());
    Ok(match shell::wait(&mut shell::start(shell)?, command, most)? {
        Some(ended) if ended.success() => None,
        Some(ended) => Some(format!("`{command}` ends with {ended}")),
        None => Some(format!("`{command}` does not end, and was ended after {} s", most.as_secs())),
    })
}

/// What is not there has no files or rows.
fn look(dir: &Path, place: &str) -> Result<Seen, Error> {
    seen(dir, place)
        .or_else(|fault| if fault.kind == Kind::Absent { Ok(Seen::default()) } else { Err(fault) })
}

fn seen(dir: &Path, place: &str) -> Result<Seen, Error> {
    if let Some(mut table) = location::table(dir, place, None)? {
        // Of a table, the rows count.
        let count = if table.columns()?.is_some() { table.count()? } else { 0 };
        return Ok(Seen { count, ..Seen::default() });
    }
    let mut seen = Seen::default();
    each_file(dir, place, |_, entry| {
        seen.count += 1;
        seen.bytes += entry.size;
        seen.newest_ns = seen.newest_ns.max(entry.modified_ns);
        seen.digest.add(&blake3::hash(format!("{} {}", entry.path, entry.origin()).as_bytes()));
        Ok(())
    })?;
    Ok(seen)
}

/// Calls `take` for each file of a place or pattern, with the folder in which its path begins.
fn each_file(
    dir: &Path,
    place: &str,
    mut take: impl FnMut(&str, Entry) -> Result<(), Error>,
) -> Result<(), Error> {
    // The pattern begins at the last slash before the first star. Its own slash ties it to that folder.
    let star = place.find('*').filter(|_| !place.starts_with("http"));
    let (from, include) = match star.map(|star| place[..star].rfind('/')) {
        Some(Some(slash)) => (&place[..=slash], vec![place[slash..].to_owned()]),
        Some(None) => ("./", vec![format!("/{place}")]),
        None => (place, Vec::new()),
    };
    let options = Options { at_once: 1, patience: PATIENCE, include, ..Options::default() };
    let spec = TransferSpec { from: from.to_owned(), to: String::new(), options, dir: dir.to_owned() };
    let source = location::source(&spec)?;
    Filter::new(&spec.options)?.of(&*source).try_for_each(|entry| take(from, entry?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    fn waiting(text: &str, dir: &Path) -> (Result<Option<String>, Error>, Vec<String>) {
        let mut told = Vec::new();
        let mut wait = Wait::parse(text).unwrap();
        let result = wait.run(dir, |missing| told.push(missing.to_owned()));
        (result, told)
    }

    #[test]
    fn it_waits_for_files_that_nobody_writes_any_more() {
        let home = tempfile::tempdir().unwrap();
        let place = home.path().join("in");
        let writer = {
            let place = place.clone();
            thread::spawn(move || {
                thread::sleep(Duration::from_millis(60));
                fs::create_dir(&place).unwrap();
                for n in 0..4 {
                    fs::write(place.join(n.to_string()), "1234").unwrap();
                    thread::sleep(Duration::from_millis(40));
                }
            })
        };
        let shown = place.display();
        let text = format!(
            "every 20\nexists {shown}/\nmin_count 3\nmin_size 12\nnewer_than 60000\nstable_for 150\n"
        );
        let (result, told) = waiting(&text, home.path());
        result.unwrap();
        writer.join().unwrap();
        assert_eq!(fs::read_dir(&place).unwrap().count(), 4, "it did not begin too early");
        assert!(
            told[0].ends_with("is not there yet") && told.last().unwrap().ends_with("has just changed"),
            "{told:?}"
        );
    }

    #[test]
    fn a_star_stands_for_names_in_one_folder_and_two_for_all_below() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir(home.path().join("deep")).unwrap();
        for name in ["a.csv", "b.txt", "deep/c.csv"] {
            fs::write(home.path().join(name), "").unwrap();
        }
        for (pattern, count) in [("*.csv", 1), ("**/*.csv", 2), ("d*/c.csv", 1), ("*.zip", 0), ("no/*", 0)] {
            let place = format!("{}/{pattern}", home.path().display());
            assert_eq!(look(home.path(), &place).unwrap().count, count, "{pattern}");
        }
    }

    #[test]
    fn a_command_that_takes_too_long_ends_with_all_that_it_has_started() {
        let home = tempfile::tempdir().unwrap();
        let late = home.path().join("late");
        let command = format!("(sleep 0.6; touch {}) & wait", late.display());
        let missing = run(&command, Duration::from_millis(100)).unwrap().unwrap();
        assert!(missing.contains("does not end"), "{missing}");
        thread::sleep(Duration::from_millis(900));
        assert!(!late.exists(), "what it has started goes on");
    }

    #[test]
    fn a_missing_program_ends_the_wait_and_a_pipe_succeeds_as_its_last_part() {
        let home = tempfile::tempdir().unwrap();
        let fault = waiting("every 10\ncommand no-such-program --x\n", home.path()).0.unwrap_err();
        assert!(fault.kind == Kind::Invalid && fault.text.contains("does not have this program"), "{fault}");
        waiting("every 10\nuntil 1\ncommand yes | head -n 1\n", home.path()).0.unwrap();
    }

    #[test]
    fn it_ends_in_time_and_says_what_was_missing() {
        let home = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let text = format!(
            "every 10\nuntil 1\ntcp {}\nabsent {}/x\n",
            port.local_addr().unwrap(),
            home.path().display()
        );
        waiting(&text, home.path()).0.unwrap();
        fs::write(home.path().join("x"), "").unwrap();
        let fault = waiting(&text, home.path()).0.unwrap_err();
        assert!(fault.kind == Kind::TimedOut && fault.text.contains("is still there"), "{fault}");
        let missing = waiting(&(text + "on_timeout run\n"), home.path()).0.unwrap();
        assert!(missing.is_some_and(|missing| missing.contains("is still there")));
        assert!(Wait::parse("colour red\n").is_err());
    }
}
