//! Puts awkward values into templates, lets real shells and parsers read the results, and compares what arrives with what
//! was sent. `BERTH_TEST_SIZE=long` runs more cases, and `BERTH_TEST_SEED` replays one.

mod bounds;
mod commands;
mod documents;
mod locations;
mod queries;
mod samples;
mod shells;
mod templates;
mod tools;
