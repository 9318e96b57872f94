//! Compiles the first process of containers with `init`. It must run in any image, so it is static and needs no libc.

use std::{env, error::Error, fs, path::Path, process::Command};

const SOURCE: &str = "init/main.rs";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let program = Path::new(&env::var("OUT_DIR")?).join("init");
    if !matches!(&*env::var("CARGO_CFG_TARGET_ARCH")?, "x86_64" | "aarch64") {
        // The driver then refuses `init`.
        return Ok(fs::write(program, [])?);
    }
    // Under `cargo clippy` the wrapper is the linter.
    let mut tools = ["RUSTC_WORKSPACE_WRAPPER", "RUSTC"]
        .into_iter()
        .flat_map(env::var_os);
    let mut rustc = Command::new(tools.find(|it| !it.is_empty()).ok_or("RUSTC is not set")?);
    rustc
        .args(tools)
        .args([SOURCE, "--edition=2024", "--crate-name=init"]);
    rustc
        .args(["--target", &env::var("TARGET")?, "-o"])
        .arg(program);
    for option in [
        "opt-level=s",
        "lto=fat",
        "panic=abort",
        "strip=symbols",
        "relocation-model=static",
        "link-arg=-nostdlib",
        "link-arg=-static",
    ] {
        rustc.args(["-C", option]);
    }
    rustc.args(env::var("RUSTC_LINKER").map(|it| format!("-Clinker={it}")));
    match rustc.status()? {
        status if status.success() => Ok(()),
        status => Err(format!("failed to compile {SOURCE}: {status}").into()),
    }
}
