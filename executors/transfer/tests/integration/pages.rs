//! `extract: html`.
//!
//! The option turns each HTML file into a row with its path, title, main text and language.
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`. `bad_rows N` lets a load skip up to N invalid rows.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::support::{Workspace, exit};

const SENTENCE: &str = "The ferry leaves the harbor every morning, and it reaches the island before noon. ";

/// Writes two valid pages and an invalid one to the directory `site`.
pub(crate) fn write_site(workspace: &Workspace) -> Result<()> {
    let article = format!(
        "<!doctype html><title>Ferry times</title><nav><a href=/>Homepage</a></nav><script>track()</script>\
         <article><p>{0}</p><p>{0}</p></article><footer>Imprint</footer>",
        SENTENCE.repeat(5)
    );
    workspace.write("site/news/ferry.html", article)?;
    workspace.write(
        "site/cafe.html",
        b"<html lang=fr-CA><meta charset=latin1><title>Caf\xe9</title><p>Ferm\xe9",
    )?;
    workspace.write("site/logo.html", b"\x89PNG\r\n\0\0<")?;
    workspace.sh("gzip site/cafe.html").map(drop)
}

#[test]
fn pages_become_documents() -> Result<()> {
    let workspace = Workspace::new()?;
    write_site(&workspace)?;
    let spec = "from site/\nto pages.ndjson\nextract html\n";
    workspace.run(spec)?.expect(exit::REJECTED, "cannot extract text from logo.html: it is not HTML")?;
    workspace
        .run(&format!("{spec}bad_rows 1\nexact true\n"))?
        .expect(exit::REJECTED, "cannot make an exact copy")?;
    ensure!(!workspace.path("pages.ndjson").exists());
    workspace.run(&format!("{spec}bad_rows 1\n"))?.expect(exit::OK, "2 rows")?.expect_output("skipped", 1)?;
    ensure!(String::from_utf8(workspace.read("bad-rows.csv")?)?.contains("logo.html"));

    let lines = workspace.sh("sort pages.ndjson")?;
    let pages = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let text = [SENTENCE.repeat(5).trim_end(); 2].join("\n\n");
    let expected = [
        json!({ "path": "cafe.html.gz", "title": "Café", "text": "Fermé", "language": "fr" }),
        json!({ "path": "news/ferry.html", "title": "Ferry times", "text": text, "language": "en" }),
    ];
    assert_eq!(pages, expected);
    Ok(())
}

#[test]
fn doubtful_pages_are_reported() -> Result<()> {
    let workspace = Workspace::new()?;

    // The first page counts as altered, because its encoding must be guessed. The truncated page and the
    // oversized one are skipped.
    workspace.write("site/guessed.html", b"<p>Caf\xe9")?;
    workspace.write("site/cut.html.gz", b"\x1f\x8b\x08")?;
    workspace.write("site/large.html", format!("<p>{}", "a".repeat(5 << 20)))?;
    let run =
        workspace.run("from site/\nto out/\nextract html\nbad_rows 2\n")?.expect(exit::OK, "Windows-1252")?;
    run.expect_output("rows", 1)?.expect_output("skipped", 2)?.expect_output("altered", 1)?;
    workspace.run("from site/\nto out.csv\nextract html\n")?.expect(exit::INVALID, "must end in .ndjson")?;
    Ok(())
}
