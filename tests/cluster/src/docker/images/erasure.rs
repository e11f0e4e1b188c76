//! What the erasure of a tenant does to the images that it has run.
//!
//! Erasure deletes a tenant with all of its files. Each image has a marker text in one layer, and
//! `markers::find(dir, text)` lists the files that contain it. In the Docker engine, which concurrent tests
//! share, images are found by a label with this test's registry address.

use std::fs;

use anyhow::{Result, ensure};
use berth_types::model::ContainerRuntime;
use serde_json::json;

use super::{Fixture, docker, kinds, with_fixture};
use crate::harness::markers;

#[test]
fn sandbox_keeps_only_the_layers_that_another_tenant_has_used() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Sandbox).await?;
        run_images(fixture)?;

        let data_dir = &fixture.cluster.agents[0].data_dir;
        ensure!(!markers::find(data_dir, "own-layer")?.is_empty());
        erase(fixture)?;

        let left = markers::find(data_dir, "own-layer")?;
        ensure!(left.is_empty(), "{left:#?}");
        ensure!(!markers::find(data_dir, "common-layer")?.is_empty());
        fixture.berth(&["job", "run", "default/common", "--wait"]).map(drop)
    });
}

#[test]
fn engine_keeps_only_the_images_that_another_tenant_has_used() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Engine).await?;
        run_images(fixture)?;

        let is_stored = |tag: &str| -> Result<bool> {
            let filter = format!("label={tag}={}", fixture.registry.address);
            Ok(!docker(&["images", "--all", "--quiet", "--filter", &filter])?.is_empty())
        };
        ensure!(is_stored("own")?);
        erase(fixture)?;

        ensure!(!is_stored("own")? && is_stored("common")?);
        Ok(())
    });
}

/// Runs the image `own` in the tenant `acme`, and the image `common` in both that and the default tenant.
fn run_images(fixture: &mut Fixture<'_>) -> Result<()> {
    for (tag, layer) in [("own", "echo own-layer > note"), ("common", "echo common-layer > note")] {
        let config = json!({ "Labels": { tag: fixture.registry.address.to_string() } });
        fixture.registry.push(tag, &kinds::shell(&[layer], config, "test -s /note"))?;
    }

    fixture.berth(&["tenant", "apply", "acme"])?;
    for (tenant, tag) in [("acme", "own"), ("acme", "common"), ("default", "common")] {
        let task = json!({ "name": "read", "container": { "image": fixture.registry.name(tag) } });
        let spec = json!({ "apiVersion": "berth/v1", "kind": "Job", "name": tag, "tenant": tenant, "tasks": [task] });
        fs::write(fixture.cluster.path().join("job.json"), spec.to_string())?;
        fixture.berth(&["job", "run", "job.json", "--wait"])?;
    }
    Ok(())
}

fn erase(fixture: &Fixture<'_>) -> Result<()> {
    fixture.berth(&["tenant", "erase", "acme", "--yes", "--wait", "--timeout", "90s"]).map(drop)
}
