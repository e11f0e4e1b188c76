//! Runs imported jobs, and checks what they do through the files that they write.

use std::fs;

use anyhow::ensure;

use crate::cli::guides::{TENANT, with_dev};

#[test]
fn imported_jobs_behave_like_the_originals_or_cannot_be_applied() {
    with_dev(Some(TENANT), async |reader| {
        let lake = reader.shell.dir.join("lake");
        let crontab = format!(
            "APP=/opt/shop\nHOME={}\n\
             0 4 29 2 * (echo $APP/var $PATH $(date +\\%Z); tee) > cron%one%two\n\
             0 4 29 2 * deploy /usr/bin/id\n",
            lake.display()
        );
        fs::write(reader.shell.dir.join("shop"), crontab)?;
        for step in [
            "berth import crontab shop --timezone UTC # exit code 3\nshop-tee.yaml\n--user-column",
            "berth job apply shop-deploy.yaml # exit code 3\nunresolved `todo`…--user-column",
            "berth job run shop-tee.yaml # exit code 3\nunresolved `todo`…/lake",
            // This node's policy has the path, which resolves the only item.
            "sed -i '/^todo:/,/^$/d' shop-tee.yaml",
            "berth job run shop-tee.yaml --wait",
        ] {
            reader.run_step(step).await?;
        }
        let written = fs::read_to_string(lake.join("cron"))?;
        ensure!(written == "/opt/shop/var /usr/bin:/bin UTC\none\ntwo\n", "{written:?}");
        Ok(())
    });
}
