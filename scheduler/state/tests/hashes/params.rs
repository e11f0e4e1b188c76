//! Hash examples for typed parameters, the variables that derive values, and job metadata.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, Metadata, Param, ParamKind};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let kinds = [ParamKind::Float, ParamKind::List, ParamKind::Choice, ParamKind::Timestamp];
    hashes.add_all(
        "typed-param",
        &kinds.map(|kind| Param { kind, options: vec!["a".into()], ..Param::default() }),
    );
    hashes.add("count-param", &Count::Param("n".into()));
    let text = "${params.a[*]}${tasks.a.outputs.b[*]}${task.value.a}${run.logical_date-1y/Q/M/w/d/h/m/s:%F}";
    hashes.add("derived-variables", &Template::parse(text).expect("the example is valid"));
    let labels = [("k".into(), "v".into())].into();
    hashes.add("metadata", &Metadata { description: "d".into(), owner: "o".into(), labels });
}
