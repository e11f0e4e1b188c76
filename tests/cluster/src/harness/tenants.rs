//! Gives tests the limits and the rights that real users have.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Output;

use anyhow::{Context as _, Result};

use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::observability::endpoints::get;

/// Limits that no test reaches by accident. A tenant without any would skip the quota checks.
pub(crate) const LIMITS: &str = "cpu=1000,memory=10Ti";
/// The parent of the tenants in which examples and guides run.
pub(crate) const PARENT: &str = "company";

/// Returns [`LIMITS`] in the form that the API takes.
pub(crate) fn limits() -> Result<BTreeMap<String, u64>> {
    let amounts = LIMITS.split(',').filter_map(|limit| limit.split_once('='));
    amounts.map(|(name, amount)| Ok((name.to_owned(), berth_spec::parse_amount(name, amount)?))).collect()
}

/// Makes `tenant` a child tenant with limits, and returns a token with this role in it. `operator` runs `berth`.
pub(crate) fn add_user(
    tenant: &str,
    role: &str,
    operator: impl Fn(&[&str]) -> Result<Output>,
) -> Result<String> {
    check_output(&operator(&["tenant", "apply", PARENT, "--limit", LIMITS])?, exit::OK, &[])?;
    check_output(
        &operator(&["tenant", "apply", tenant, "--parent", PARENT, "--limit", LIMITS])?,
        exit::OK,
        &[],
    )?;

    let output = operator(&["token", "create", &format!("{tenant}/user"), "--role", role])?;
    check_output(&output, exit::OK, &[])?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns how many requests a server has denied. A permitted command must not add to them.
pub(crate) fn denied_requests(metrics: SocketAddr) -> Result<u64> {
    let text = get(metrics, "/metrics")?;
    let count = text.lines().find_map(|line| line.strip_prefix("berth_auth_denied_requests_total "));
    Ok(count.context("the server does not count denied requests")?.parse()?)
}
