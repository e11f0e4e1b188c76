//! Runs the executor contract tests against the Docker executor, with a real engine.

use crate::fixture::DockerFixture;

berth_executor_contract::contract_suite!(match DockerFixture::new() {
    Some(fixture) => fixture,
    None => return,
});

#[test]
fn freezes_thaws_and_kills() {
    if berth_test_support::Capability::Sandboxes.require()
        && let Some(fixture) = DockerFixture::new()
    {
        berth_executor_contract::freezing::freezes_thaws_and_kills(&fixture);
    }
}
