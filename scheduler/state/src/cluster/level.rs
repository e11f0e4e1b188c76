//! The `RaiseLevel` command: raises the cluster's feature level, which enables features from a newer release.

use berth_types::command::reply::Reply;
use berth_types::encoding::level;

use crate::State;
use crate::store::Change;

impl State {
    /// Returns true until the upgrade from the first release has been finalized. The rules in `level1.rs` files apply then.
    pub fn is_at_level_1(&self) -> bool {
        self.tables.header.feature_level == level::BASE
    }
}

/// Raises the cluster's feature level. The level never decreases, because the state may already contain
/// data that requires it.
pub(crate) fn raise_level(cx: &mut Change<'_>, level: u32) -> Reply {
    let was_level_1 = cx.state.is_at_level_1();
    let header = &mut cx.state.tables.header;
    header.feature_level = header.feature_level.max(level);

    // At level 1, a move left these tokens in place.
    if was_level_1 && !cx.state.is_at_level_1() {
        super::access::revoke_tokens_of_former_ancestors(cx);
    }
    Reply::Done
}

#[cfg(test)]
mod tests {
    use berth_types::command::Command;

    use crate::testing::Cluster;

    #[test]
    fn feature_level_never_decreases() {
        let mut cluster = Cluster::new();
        for level in [3, 2] {
            cluster.execute(Command::RaiseLevel(level));
            assert_eq!(cluster.state.tables().header.feature_level, 3);
        }
    }
}
