//! Runs the executor contract tests against the exec executor: with the best isolation that this host
//! supports, in a slot that another task has used, and without isolation.

use berth_executors::exec::IsolationChoice;

use crate::fixture::{ExecFixture, REUSED};

mod isolated {
    use super::*;
    berth_executor_contract::contract_suite!(ExecFixture::new(IsolationChoice::Best));

    #[test]
    fn freezes_thaws_and_kills() {
        if crate::fixture::has_cgroups().is_some() {
            berth_executor_contract::freezing::freezes_thaws_and_kills(&ExecFixture::new(
                IsolationChoice::Best,
            ));
        }
    }
}

mod reused {
    use super::*;
    berth_executor_contract::contract_suite!({
        REUSED.set(true);
        ExecFixture::new(IsolationChoice::Best)
    });
}

mod plain {
    use super::*;
    berth_executor_contract::contract_suite!(ExecFixture::new(IsolationChoice::Plain));
}
