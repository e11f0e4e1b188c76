//! Row stores: databases, search engines, and the stores that a connector process reaches. [`crate::table`]
//! defines their interface.

pub(crate) mod aztable;
pub(crate) mod connector;
pub(crate) mod mysql;
pub(crate) mod postgres;
pub(crate) mod search;
