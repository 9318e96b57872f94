//! The eBPF programs, fed with packets and without a network.

mod admission;
mod count;
mod direct;
mod error;
mod flow;
mod flow_corners;
mod flow_end;
mod flow_limits;
mod flow_place;
mod flow_race;
mod load;
mod log;
mod odd;
mod path;
mod refusal;
mod retry;
mod sample;
mod trace;
mod traffic;
mod translation;
mod translation_properties;
mod tunnel;
