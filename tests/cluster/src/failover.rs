//! Tests that no work is lost or duplicated when servers and agents crash, stall or are restored.

mod agent_restart;
mod blobs;
mod busy_agent;
mod disconnect;
mod formation;
mod membership;
mod restore;
mod schedules;
mod sdk_examples;
mod slow_disks;
mod submissions;
mod suspended_leader;
mod word_count;
