//! Writes `CONTENTS-ARCH`, which lists the files in each package, the bill of materials, and `SHA256SUMS`.

use std::env::consts::ARCH;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::archive::names;
use super::binaries::libraries;
use super::images::LAYER;
use super::tree::VERSION;
use crate::command::{command, quiet};

pub(super) fn write(packages: &Path) -> Result<()> {
    let mut contents = String::new();
    for name in names(packages)? {
        let extensions_last_first: Vec<&str> = name.rsplit('.').collect();
        let list = match extensions_last_first[..] {
            ["deb", ..] => r#"dpkg-deb --contents "$0""#,
            ["whl", ..] => r#"python3 -m zipfile --list "$0""#,
            [_, _, "image", ..] => &format!(r#"tar -xOf "$0" {LAYER} | tar -tv"#),
            _ => r#"tar -tvf "$0""#,
        };
        let listing = quiet(command("sh", &["-c", list, &name]).current_dir(packages))?;
        contents += &format!("== {name}\n{listing}\n");
    }
    fs::write(packages.join(format!("CONTENTS-{ARCH}")), contents)?;

    let bill = bill_of_materials(&libraries()?)?;
    fs::write(packages.join(format!("berth-{VERSION}-{ARCH}.cdx.json")), format!("{bill:#}\n"))?;

    // The checksums come last, so that they cover the two files above.
    let checksums = quiet(command("sha256sum", &[]).args(names(packages)?).current_dir(packages))?;
    Ok(fs::write(packages.join("SHA256SUMS"), checksums)?)
}

/// Converts the list of libraries to the `CycloneDX` 1.6 format (ECMA-424).
fn bill_of_materials(libraries: &str) -> Result<Value> {
    let components = libraries
        .lines()
        .map(|line| component(line).with_context(|| format!("cannot parse the library `{line}`")))
        .collect::<Result<Vec<_>>>()?;

    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": { "component": { "type": "application", "name": "berth", "version": VERSION } },
        "components": components,
    }))
}

/// Parses `NAME vVERSION: LICENSE`.
fn component(line: &str) -> Option<Value> {
    let (package, license) = line.rsplit_once(':')?;
    let mut words = package.split(' ');
    let name = words.next()?;
    let version = words.next()?.strip_prefix('v')?;

    let purl = format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"));
    // Older crates separate alternatives with a slash, which SPDX does not allow.
    let expression = license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ");
    let licenses = json!([{ "expression": expression }]);
    Some(json!({ "type": "library", "name": name, "version": version, "purl": purl, "licenses": licenses }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_have_package_urls_and_spdx_licenses() {
        let bill = bill_of_materials("a-sys v2.0.1+a.1.5: MIT/Apache-2.0\n").unwrap();
        let components = &bill["components"];
        assert_eq!(components[0]["purl"], "pkg:cargo/a-sys@2.0.1%2Ba.1.5");
        assert_eq!(components[0]["licenses"], json!([{ "expression": "MIT OR Apache-2.0" }]));
        bill_of_materials("not a crate").unwrap_err();
    }
}
