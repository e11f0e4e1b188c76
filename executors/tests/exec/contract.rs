//! The executor contract for `exec`, with the best isolation that this host supports and with none.

use berth_executors::exec::IsolationChoice;

use crate::fixture::ExecFixture;

mod isolated {
    use super::*;
    berth_executors::contract_suite!(ExecFixture::new(IsolationChoice::Best));
}

mod plain {
    use super::*;
    berth_executors::contract_suite!(ExecFixture::new(IsolationChoice::Plain));
}
