//! Prints the OpenAPI document. `cargo xtask lint` derives the web UI's types from it.

use std::io::{self, Write as _};

fn main() -> io::Result<()> {
    writeln!(io::stdout(), "{}", berth_web::openapi_document())
}
