//! `berth-search` maintains a full-text index of a server's logs. The server spawns it and sends it queries.
//!
//! ```text
//!   segments ──> indexer ──> snapshot ──> lookup <──> the server, on standard input and output
//! ```
//! The index is only a cache. On any error the process exits, and a corrupt index is rebuilt at the next
//! start. It never writes to a segment or listens on a port. This is the only crate that depends on
//! `tantivy`.

#![forbid(unsafe_code)]

mod schema;
mod snapshot;
mod indexer;
mod lookup;

use std::io::{self, Write};
use std::path::Path;
use std::process::{self, ExitCode};
use std::{env, panic, thread};

use arc_swap::ArcSwapOption;
use berth_logstore::index::{FORMAT, IndexRequest};

use indexer::Indexer;
use snapshot::Snapshot;

/// Nice value for indexing, which gives it a lower CPU priority than the server and searches.
const NICENESS: i32 = 10;
/// `EX_USAGE` in sysexits(3).
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let segments_dir = match &arguments[..] {
        [format, segments_dir] if format == FORMAT => Path::new(segments_dir),
        _ => {
            log(
                "this binary is started automatically by the server; install it in the same directory as the \
            `berth` binary of the same version",
            );
            return ExitCode::from(EXIT_USAGE);
        }
    };

    // Exit the process as soon as any thread finishes.
    let exit = |result: tantivy::Result<()>| process::exit(result.map_err(log).map_or(1, |()| 0));
    panic::set_hook(Box::new(|info| {
        log(info);
        process::abort()
    }));

    let latest = ArcSwapOption::empty();
    thread::scope(|threads| {
        threads.spawn(|| {
            // On Linux, the nice value applies only to the current thread and those it spawns. Failure is
            // harmless.
            let _ = rustix::process::nice(NICENESS);
            exit(Indexer::open(segments_dir).and_then(|indexer| indexer.run(&latest)))
        });
        exit(serve(&latest))
    })
}

fn serve(latest: &ArcSwapOption<Snapshot>) -> tantivy::Result<()> {
    for line in io::stdin().lines() {
        let request: IndexRequest = serde_json::from_str(&line?)?;

        // The index rejects a wildcard that expands to too many words. The server then scans the chunks
        // instead.
        let response =
            latest.load_full().and_then(|snapshot| lookup::search(&snapshot, &request).map_err(log).ok());
        let response = response.unwrap_or_else(|| request.empty_response());

        writeln!(io::stdout(), "{}", serde_json::to_string(&response)?)?;
    }
    Ok(())
}

fn log(message: impl std::fmt::Display) {
    // If stderr is closed, the error cannot be reported.
    let _ = writeln!(io::stderr(), "berth-search: {message}");
}
