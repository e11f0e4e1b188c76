//! `RaiseLevel`: the cluster may use what a later release has added.

use berth_types::command::reply::Reply;

use super::Change;

impl Change<'_> {
    /// The level never falls, because the state may already hold what needs it.
    pub(super) fn raise_level(&mut self, level: u32) -> Reply {
        let header = &mut self.state.tables.header;
        header.feature_level = header.feature_level.max(level);
        Reply::Done
    }
}

#[cfg(test)]
mod tests {
    use berth_types::command::Command;

    use crate::testing::Cluster;

    #[test]
    fn the_level_rises_and_never_falls() {
        let mut cluster = Cluster::new();
        for level in [3, 2] {
            cluster.ask(Command::RaiseLevel(level));
            assert_eq!(cluster.state.tables().header.feature_level, 3);
        }
    }
}
