//! `berth-connect NAME`: the connectors that ship with Berth. `berth-transfer` starts this binary and speaks the
//! connector protocol to it (`docs/design/transfers.md#connectors`).

#[cfg(feature = "cassandra")]
mod cassandra;
#[cfg(any(feature = "kafka", feature = "mongodb", feature = "parquet"))]
mod infer;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(any(feature = "cassandra", feature = "kafka"))]
mod key_index;
#[cfg(feature = "mongodb")]
mod mongo;
#[cfg(feature = "parquet")]
mod parquet_file;
#[cfg(any(feature = "kafka", feature = "mongodb", feature = "mssql", feature = "oracle"))]
mod pem;
mod server;
#[cfg(any(feature = "cassandra", feature = "kafka", feature = "mongodb"))]
mod spool;
#[cfg(any(feature = "kafka", feature = "mongodb"))]
mod stream;
#[cfg(feature = "sql")]
mod sql;
mod text;

use std::process::ExitCode;
use std::{env, io};

use berth_connector::{Error, Hello};

use server::Connector;

fn main() -> ExitCode {
    let Some(name) = env::args().nth(1).filter(|name| !name.starts_with('-')) else {
        eprintln!("berth-connect is started by berth-transfer; use `berth cp FROM TO`");
        return ExitCode::FAILURE;
    };
    if let Err(message) = berth_logging::init_from_env() {
        eprintln!("berth-connect: {message}");
        return ExitCode::FAILURE;
    }

    // The credential may be one that the task's author must not obtain (`docs/design/secrets.md#shared-connections`).
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_dumpable(false) {
        eprintln!("berth-connect: cannot protect its memory: {error}");
        return ExitCode::FAILURE;
    }

    // The drivers enable two crypto providers, and rustls panics if it has to choose.
    #[cfg(any(feature = "cassandra", feature = "oracle"))]
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    match server::serve(|hello| open(&name, hello), &mut io::stdin().lock(), &mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A broken pipe means that the transfer has stopped, and it reports why.
            if error.kind() != io::ErrorKind::BrokenPipe {
                eprintln!("berth-connect: cannot communicate with berth-transfer: {error}");
            }
            ExitCode::FAILURE
        }
    }
}

fn open(name: &str, hello: &Hello) -> Result<Box<dyn Connector>, Error> {
    tracing::debug!(connector = name, "opening the store");
    if matches!(name, "mssql" | "oracle") {
        eprintln!(
            "warning: the {name} connector is a preview that has never run against a real server; \
             check its results with the database's own client"
        );
    }
    match name {
        #[cfg(feature = "cassandra")]
        "cassandra" => Ok(Box::new(cassandra::Cassandra::open(hello)?)),
        #[cfg(feature = "kafka")]
        "kafka" => Ok(Box::new(kafka::Kafka::open(hello)?)),
        #[cfg(feature = "mongodb")]
        "mongodb" => Ok(Box::new(mongo::Mongo::open(hello)?)),
        #[cfg(feature = "mssql")]
        "mssql" => sql::mssql::open(hello),
        #[cfg(feature = "oracle")]
        "oracle" => sql::oracle::open(hello),
        #[cfg(feature = "sql-stand-in")]
        "sql-stand-in" => sql::stand_in::open(hello),
        #[cfg(feature = "parquet")]
        "parquet" => Ok(Box::new(parquet_file::Parquet::open(hello))),
        _ => Err(Error::invalid(format!("berth-connect lacks `{name}`; install the build of this release"))),
    }
}
