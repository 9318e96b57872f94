//! Pulls, loads and stores container images.
#![forbid(unsafe_code)]
