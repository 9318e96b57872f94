//! Rules for the dependencies between crates and between modules.

mod dependencies;
mod licences;
mod module_cycles;
