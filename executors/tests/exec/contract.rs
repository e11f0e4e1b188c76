//! Runs the executor contract tests against the exec executor: with the best isolation that this host
//! supports, in the warm or shared sandbox of an array, and without isolation.

use berth_executors::exec::IsolationChoice;

use crate::fixture::{ExecFixture, IN_ARRAY, SHARED};

mod isolated {
    use super::*;
    berth_executors::contract_suite!(ExecFixture::new(IsolationChoice::Best));
}

mod warm {
    use super::*;
    berth_executors::contract_suite!({
        IN_ARRAY.set(true);
        ExecFixture::new(IsolationChoice::Best)
    });
}

mod shared {
    use super::*;
    berth_executors::contract_suite!({
        SHARED.set(true);
        ExecFixture::new(IsolationChoice::Best)
    });
}

mod plain {
    use super::*;
    berth_executors::contract_suite!(ExecFixture::new(IsolationChoice::Plain));
}
