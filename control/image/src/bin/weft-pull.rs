//! The process of a pull, for this crate's tests. The product has it as `weft pull`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    weft_image::serve_pull()
}
