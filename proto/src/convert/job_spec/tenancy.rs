//! `for_each_tenant`. An instance looks like any other spec on the wire, so that a client cannot forge one.

use std::sync::Arc;

use berth_types::job_spec::{ForEachTenant, Tenancy};

use crate::v1;

pub(super) fn from_proto(v1::ForEachTenant { params, except }: v1::ForEachTenant) -> Tenancy {
    Tenancy::Template(Arc::new(ForEachTenant {
        params: params.into_iter().map(|(tenant, params)| (tenant, params.values)).collect(),
        except: except.into_iter().collect(),
    }))
}

pub(super) fn to_proto(children: &ForEachTenant) -> v1::ForEachTenant {
    let ForEachTenant { params, except } = children.clone();
    v1::ForEachTenant {
        params: params.into_iter().map(|(tenant, values)| (tenant, v1::TenantParams { values })).collect(),
        except: except.into_iter().collect(),
    }
}
