//! Hash examples for job templates.

use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{ForEachTenant, Tenancy};
use berth_types::model::{TemplateLink, Timer, WorkItem};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let tenant = TenantHandle(1);
    let name = || "j".to_owned().into();
    let children = ForEachTenant {
        params: [("a".into(), [("p".into(), "v".into())].into())].into(),
        except: ["b".into()].into(),
    };
    hashes.add_all("tenancy", &[Tenancy::Template(children.into()), Tenancy::Instance { parent: tenant }]);
    hashes.add(
        "template-link",
        &TemplateLink { job: JobHandle(1), version: 2, paused: true, inherited_pause: true },
    );
    hashes.add("sync-template", &WorkItem::SyncTemplate { tenant, name: name(), from: TenantHandle(2) });
    hashes.add("sync-tenant", &WorkItem::SyncTenant { tenant, after: name() });
    hashes.add("retry-instances", &Timer::RetryInstances(tenant));
}
